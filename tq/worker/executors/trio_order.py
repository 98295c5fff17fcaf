"""Makes trio run ready tasks in the order in which they became ready.

Trio reverses each batch of ready tasks at random, so that programs do not rely on their order. The branches of a
durable task would then take a lock in another order on replay. Trio has no public setting for this, so its private
random generator is replaced, which affects all trio code in the process.

Trio also orders timers with equal deadlines by their memory address. Such ties are common on a virtual clock, so the
timers are numbered in the order in which they were set instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from heapq import heappush
from itertools import count
from typing import Any

from trio._core import _run

_TRIO_RANDOM = getattr(_run, "_r", None)
_timer_numbers = count()


class _AlwaysReverse:
    """A replacement for trio's random number generator that makes trio reverse every batch of ready tasks.

    Trio runs a batch from its end, so a reversed batch runs in the order in which its tasks became ready.
    """

    def random(self) -> float:
        """Return 0, because trio reverses a batch only if this number is below 0.5."""
        return 0.0

    def __getattr__(self, name: str) -> object:
        """Forward every other attribute to trio's original random number generator."""
        return getattr(_TRIO_RANDOM, name)


def _add_numbered_timer(deadlines: Any, deadline: float, scope: object) -> None:
    """Add a cancel scope's deadline to trio's timer heap, so that equal deadlines expire in the order they were added.

    This replaces trio's ``Deadlines.add``, which orders equal deadlines by memory address.
    """
    heappush(deadlines._heap, (deadline, next(_timer_numbers), scope))
    deadlines._active += 1


@contextmanager
def _numbered_timers() -> Iterator[None]:
    """Patch trio during the block, so that timers with equal deadlines expire in the order in which they were set.

    The patch relies on trio's private ``Deadlines`` class. It is skipped if that class lacks the expected attributes.
    """
    deadlines: Any = getattr(_run, "Deadlines", None)
    if not (hasattr(deadlines, "_heap") and hasattr(deadlines, "_active")):
        yield
        return
    before, deadlines.add = deadlines.add, _add_numbered_timer
    try:
        yield
    finally:
        deadlines.add = before


@contextmanager
def fifo_scheduling() -> Iterator[None]:
    """Schedule trio tasks first in, first out during the block. Does nothing if trio lacks the private settings.

    Trio runs each batch of ready tasks from its end, after reversing the batch at random. Replacing its random
    generator (``_r``) so that it always reverses therefore gives FIFO order. Timers with equal deadlines also fire in
    the order in which they were set.
    """
    if not (hasattr(_run, "_r") and hasattr(_run, "_ALLOW_DETERMINISTIC_SCHEDULING")):
        yield
        return
    # If the second setting were True, trio would shuffle each batch instead of reversing it, so it is turned off.
    before = _run._r, _run._ALLOW_DETERMINISTIC_SCHEDULING
    _run._r, _run._ALLOW_DETERMINISTIC_SCHEDULING = _AlwaysReverse(), False  # type: ignore[misc,assignment]
    try:
        with _numbered_timers():
            yield
    finally:
        _run._r, _run._ALLOW_DETERMINISTIC_SCHEDULING = before  # type: ignore[misc]
