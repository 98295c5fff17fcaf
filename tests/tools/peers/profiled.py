"""Runs the ``tq`` command, and counts its main thread's function calls between two signals.

SIGUSR1 starts counting and SIGUSR2 stops it. Each signal is confirmed with a line on the pipe ``PEERS_COUNTS``, which
holds the number of calls that were counted.
"""

import cProfile
import os
import signal
import sys

from tq.cli.main import main

START, STOP = signal.SIGUSR1, signal.SIGUSR2


def count_calls(profile: cProfile.Profile) -> int:
    """Return the number of calls to Python and built-in functions that the profile has recorded."""
    return sum(entry.callcount for entry in profile.getstats())


def install_handlers() -> None:
    profile = cProfile.Profile()

    def handle(number: int, _frame: object) -> None:
        profile.disable()
        with open(os.environ["PEERS_COUNTS"], "w") as pipe:
            print(count_calls(profile), file=pipe)
        profile.clear()
        if number == START:
            profile.enable()

    signal.signal(START, handle)
    signal.signal(STOP, handle)


if __name__ == "__main__":
    install_handlers()
    sys.exit(main())
