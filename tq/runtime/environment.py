"""Reads the environment and the signal handlers without the conversions of their public interfaces."""

import os
import sys
from collections.abc import Callable
from typing import Final

get_raw_signal_handler: Final[Callable[[int], object]] = sys.modules["_signal"].getsignal
"""``signal.getsignal`` without the conversion to an enum, which costs far more than the lookup."""


def get_raw_environ() -> object:
    """Return the dictionary behind ``os.environ``, or None if that has been replaced. It is fast to compare."""
    return getattr(os.environ, "_data", None)


def read_inherited_environment() -> dict[str, str]:
    """Return the process's environment. Unlike ``os.environ``, it includes the changes of ``putenv`` and of C code.

    The public ``os.reload_environ`` would empty ``os.environ`` for a moment, while other threads may be reading it.
    """
    variables = sys.modules["posix"]._create_environ()
    return {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items() if name}
