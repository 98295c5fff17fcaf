"""Keeps a thread that a handler starts from inheriting the handler's context variables.

A new thread can start with a copy of its creator's context. Free-threaded builds do so by default.
A pool that tasks share starts its threads on demand, so each thread would keep the variables of the task that happened
to start it. ``current()`` would then return that task to all later ones.

A thread that is given an explicit ``context`` keeps it.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import wraps

from tq.worker.context import CURRENT


@contextmanager
def isolate_new_threads() -> Iterator[None]:
    """Make the threads that handlers start during the block inherit the variables from the start of the block."""
    if not getattr(sys.flags, "thread_inherit_context", False):
        yield
        return
    original, variables = threading.Thread.start, copy_context()

    @wraps(original)
    def start(self: threading.Thread) -> None:
        if CURRENT.get(None) is None:
            original(self)
        else:
            variables.copy().run(original, self)

    threading.Thread.start = start  # type: ignore[method-assign]
    try:
        yield
    finally:
        threading.Thread.start = original  # type: ignore[method-assign]
