"""Submits one task per call for a given time, and prints the count and the fastest call's milliseconds.

Run it as ``python -m tests.tools.peers.submitting MODULE SECONDS``. With 0 seconds, it submits one task for each line
of input.
"""

import importlib
import math
import sys
import time

from tests.tools.peers.mark import DOCUMENT


def main() -> None:
    submit, seconds = importlib.import_module(sys.argv[1]).submit, float(sys.argv[2])
    submit(DOCUMENT)  # connects
    print("ready", flush=True)
    if seconds:
        count, fastest, end = 0, math.inf, time.monotonic() + seconds
        while (started := time.monotonic()) < end:
            submit(DOCUMENT)
            fastest = min(fastest, time.monotonic() - started)
            count += 1
        print(count, fastest * 1000, flush=True)
    else:
        for _line in sys.stdin:
            submit(DOCUMENT)


if __name__ == "__main__":
    main()
