"""Reports a module that fails to import with a traceback that starts at the user's code, without tq's frames."""

import importlib
import os
import sys
import traceback
from types import TracebackType
from typing import Final

from tq.errors import ConfigError, TqError
from tq.worker import handlers

LOADER_PATHS: Final = (handlers.__file__.rpartition("worker")[0], importlib.__file__, "<frozen importlib")
"""Path prefixes of the files whose frames precede those of the imported module."""


def load_or_explain(target: str) -> handlers.LoadedApp:
    """Call ``handlers.load``, and convert the module's own exceptions to a ``ConfigError`` with the traceback."""
    try:
        return handlers.load(target)
    except TqError:
        raise
    except (Exception, SystemExit) as error:
        error.__traceback__ = skip_loader_frames(error.__traceback__)
        formatted = "".join(traceback.format_exception(error)).rstrip()
        raise ConfigError(
            f"cannot import module {target.partition(':')[0]!r}:\n{formatted}{_stdlib_shadowing_hint(error)}"
        ) from error


def _stdlib_shadowing_hint(error: BaseException) -> str:
    """Return advice if the error shows that a standard module was imported instead of the user's file of that name."""
    name = getattr(error.obj, "__name__", None) if isinstance(error, AttributeError) else getattr(error, "name", None)
    if name not in sys.stdlib_module_names or not os.path.exists(f"{name}.py"):
        return ""
    return (
        f"\nYour {name}.py has the same name as a standard library module, which was imported instead. Rename the file."
    )


def skip_loader_frames(trace: TracebackType | None) -> TracebackType | None:
    """Return the traceback without the leading frames of tq and importlib."""
    while trace is not None and trace.tb_frame.f_code.co_filename.startswith(LOADER_PATHS):
        trace = trace.tb_next
    return trace
