"""``python -m tests.tools.peers.submitting MODULE SECONDS``: one task a call for so long; prints how
many. 0 seconds: one for each line read."""

from __future__ import annotations

import importlib
import sys
import time


def main() -> None:
    submit, seconds = importlib.import_module(sys.argv[1]).submit, float(sys.argv[2])
    submit()  # connects
    print("ready", flush=True)
    if seconds:
        count, end = 0, time.monotonic() + seconds
        while time.monotonic() < end:
            submit()
            count += 1
        print(count, flush=True)
    else:
        for _line in sys.stdin:
            submit()


if __name__ == "__main__":
    main()
