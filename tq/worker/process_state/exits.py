"""Calls that end a whole process, where handlers share it.

``os._exit`` and its like leave no chance: with the worker all tasks that run here would be lost, and after the third
time they are dead, though they did nothing wrong. So a handler that calls one gets SystemExit, as from ``sys.exit``.
Copies made by fork end as they like, and so does what no handler has called.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, Final

from tq.worker.context import CURRENT
from tq.worker.process_state import forks

EXIT_FUNCTIONS: Final = ("_exit", "abort", "execv", "execve")  # the others of ``os`` go through these


@contextmanager
def guard_exit_calls() -> Iterator[None]:
    """To handlers, meanwhile."""
    originals = {name: getattr(os, name) for name in EXIT_FUNCTIONS}
    for name, original in originals.items():
        setattr(os, name, _guard(name, original))
    try:
        yield
    finally:
        for name, original in originals.items():
            setattr(os, name, original)


def _guard(name: str, original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def call(*arguments: Any, **named: Any) -> Any:
        if forks.is_forked() or CURRENT.get(None) is None:
            return original(*arguments, **named)
        raise SystemExit(
            f"a handler cannot call os.{name}(), because that would terminate the worker and all of its running tasks. "
            'Return or raise an exception instead, or run the handler in its own process with executor="process".'
        )

    return call
