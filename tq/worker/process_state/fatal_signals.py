"""Makes a segmentation fault or an abort print the Python stack that led to it."""

from __future__ import annotations

import faulthandler
from typing import Final

STDERR_DESCRIPTOR: Final = 2


def print_stack_on_crash() -> None:
    """Enable ``faulthandler``, unless the user has configured it.

    Call this before loading the app, so that a runtime that handles these signals itself, such as a JVM, comes first.
    """
    if not faulthandler.is_enabled():
        faulthandler.enable(STDERR_DESCRIPTOR, all_threads=False)
