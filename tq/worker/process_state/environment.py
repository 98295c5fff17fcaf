"""Detects surroundings that affect a worker: green threads, a debugger, and code in the image's data volume.

A worker cannot run under gevent's or eventlet's patches of threads and of the ``select`` module. Other patches, such as
those of ``socket`` and ``time``, do no harm. A debugger's breakpoints can stop all of a worker's threads. Compose keeps
the data volume of tq's image when it recreates a container, so code in it hides that of all later images.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tq.attempt.logger import get_log
from tq.errors import ConfigError

PATCHERS: Final = (
    ("gevent", "gevent.monkey", "is_module_patched", ("threading", "select")),
    ("eventlet", "eventlet.patcher", "is_monkey_patched", ("thread", "select")),
)
"""Each library's name, the module and function that report its patches, and its names for the harmful ones."""


def describe_green_patches() -> str | None:
    """Return an error message if this process has harmful patches, and otherwise None."""
    for library, module, function, names in PATCHERS:
        is_patched = getattr(sys.modules.get(module), function, None)  # Another thread may still be importing it.
        if is_patched is not None and (patched := list(filter(is_patched, names))):
            return (
                f"a worker cannot run under {library}'s monkey patches of {' and '.join(patched)}, because it needs "
                "native threads and event loops. Apply the patches in your web server's entry point, not in code that "
                "the worker imports or runs. For many concurrent tasks, raise --concurrency or use `async def`."
            )
    return None


def reject_green_patches() -> None:
    """Raise ``ConfigError`` if this process has harmful patches."""
    if (problem := describe_green_patches()) is not None:
        raise ConfigError(problem)


@contextmanager
def blame_green_patches() -> Iterator[None]:
    """Replace the block's exception with a ``ConfigError`` if a resource or handler has applied harmful patches."""
    try:
        yield
    except Exception:
        reject_green_patches()
        raise


# ---- debuggers ---------------------------------------------------------------------------------------


def has_debugger() -> bool:
    """Return whether a debugger has registered with ``sys.monitoring``."""
    return sys.monitoring.get_tool(sys.monitoring.DEBUGGER_ID) is not None


# ---- the image's data volume -------------------------------------------------------------------------

DATA_VOLUME: Final = "/var/lib/tq"


def warn_about_code_in_volume(volume: str = DATA_VOLUME) -> None:
    """Log a warning if an imported module's file is in the volume."""
    if not os.path.ismount(volume):
        return
    for module in list(sys.modules.values()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if isinstance(file, str) and os.path.abspath(file).startswith(os.path.join(volume, "")):
            hint = "build your image on the Dockerfile's `worker` target, or copy your code to /srv/tq."
            get_log().warning("code is in a volume, so a new image may not replace it", file=file, hint=hint)
            return
