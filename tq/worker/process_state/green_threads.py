"""Detects the monkey patches of gevent and eventlet under which a worker cannot run.

The worker needs native threads and the operating system's own ``select`` module. Other patches, such as those of
``socket`` and ``time``, do no harm.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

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
