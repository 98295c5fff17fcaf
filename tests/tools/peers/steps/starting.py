"""Starts one durable function for each line in a pipe. The line is its number of steps.

Run it as ``python -m tests.tools.peers.steps.starting MODULE PIPE``.
"""

import importlib
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

CALLERS = 16


def main() -> None:
    start = importlib.import_module(sys.argv[1]).start
    with ThreadPoolExecutor(CALLERS) as callers, Path(sys.argv[2]).open() as calls:
        for line in calls:
            callers.submit(start, int(line)).add_done_callback(Future.result)


if __name__ == "__main__":
    main()
