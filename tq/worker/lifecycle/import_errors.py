"""A user's module that cannot be loaded: told from its own lines on, and not from the forty of ours that lead there."""

from __future__ import annotations

import importlib
import os
import sys
import traceback
from types import TracebackType
from typing import Final

from tq.errors import ConfigError, TqError
from tq.worker import handlers

LOADER_PATHS: Final = (handlers.__file__.rpartition("handlers")[0], importlib.__file__, "<frozen importlib")
"""Beginnings of the files whose frames stand before those of the module."""


def load_or_explain(target: str) -> handlers.LoadedApp:
    """As ``handlers.load``. Raises ConfigError for what the module itself raises,
    too, with the traceback in the message."""
    try:
        return handlers.load(target)
    except TqError:
        raise
    except (Exception, SystemExit) as error:
        error.__traceback__ = skip_loader_frames(error.__traceback__)
        told = "".join(traceback.format_exception(error)).rstrip()
        raise ConfigError(
            f"cannot import module {target.partition(':')[0]!r}:\n{told}{_stdlib_shadowing_hint(error)}"
        ) from error


def _stdlib_shadowing_hint(error: BaseException) -> str:
    """What to do if the user's ``queue.py`` was meant and Python's came."""
    name = getattr(error.obj, "__name__", None) if isinstance(error, AttributeError) else getattr(error, "name", None)
    if name not in sys.stdlib_module_names or not os.path.exists(f"{name}.py"):
        return ""
    return (
        f"\nYour {name}.py has the same name as a standard library module, which was imported instead. Rename the file."
    )


def skip_loader_frames(trace: TracebackType | None) -> TracebackType | None:
    while trace is not None and trace.tb_frame.f_code.co_filename.startswith(LOADER_PATHS):
        trace = trace.tb_next
    return trace
