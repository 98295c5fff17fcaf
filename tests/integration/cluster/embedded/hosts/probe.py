"""Lets a test observe and hold the guide's tasks, through files in the host's working directory."""

import os
import time

from tq import current

CLEANUP_S = 1


def record(file: str) -> None:
    with open(file, "a") as stream:
        print(os.getpid(), file=stream)


def run(result: str) -> str:
    """Return ``result``. While the file ``hold`` exists, wait for a graceful shutdown first."""
    record("began")
    while os.path.exists("hold"):
        if current().draining:
            time.sleep(CLEANUP_S)  # A host that does not wait for its tasks exits during this time.
            break
        time.sleep(0.05)
    record("finished")
    return result
