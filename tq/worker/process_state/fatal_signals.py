"""Makes a segmentation fault or an abort print the Python stack that led to it."""

from __future__ import annotations

import faulthandler
import signal
from typing import Final

from tq import portability

STDERR_DESCRIPTOR: Final = 2


def print_stack_on_crash() -> None:
    """Enable ``faulthandler``, unless segmentation faults already have a handler.

    A runtime such as a JVM uses them in normal operation, and aborts if its handler is replaced. It may already be
    running, because ``manage.py`` imports the app before it starts the worker.
    """
    if portability.has_default_action(signal.SIGSEGV):
        faulthandler.enable(STDERR_DESCRIPTOR, all_threads=False)
