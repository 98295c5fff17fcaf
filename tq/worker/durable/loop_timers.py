"""Finds the event loop timeouts that apply to a durable wait.

A timeout such as ``asyncio.timeout`` would restart on every replay, so a task must not be suspended inside one. Trio
and anyio report their deadlines. For asyncio's own timeouts, this module searches the loop's private timer heap. A loop
that hides its timers, such as uvloop, is wrapped when the worker starts it, so that its timers can be searched too.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import Context as Variables
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, Final

from tq.util.event_loop import current_loop_library
from tq.worker.durable.loops import attempt_context_of

if TYPE_CHECKING:
    from tq.worker.context import Context

_TRACKED: Final = "tq_tracked_timeouts"  # The attribute of a wrapped loop that holds its ``_TrackedTimeouts``.
_PRUNE_AT_MIN: Final = 64


def has_scope_deadline() -> bool:
    """Return whether the calling coroutine is inside a trio or anyio cancel scope that has a deadline."""
    library = current_loop_library()
    scopes: Any = None if library is None else sys.modules.get("trio" if library == "trio" else "anyio")
    return scopes is not None and bool(scopes.current_effective_deadline() < math.inf)


def has_asyncio_timeout(context: Context) -> bool:
    """Return whether this attempt's function has an active asyncio timeout outside its steps.

    Each timeout is attributed to an attempt by its context variables. If the loop's timers cannot be listed, the result
    is True. That is safe, because it only prevents the task from being suspended.
    """
    if current_loop_library() != "asyncio":
        return False
    loop = sys.modules["asyncio"].get_running_loop()
    timeouts: Iterable[Variables]
    # The standard loop lists its timers in this private attribute.
    if hasattr(loop, "_scheduled"):
        timeouts = (
            getattr(timer, "_context", Variables())
            for timer in getattr(loop, "_scheduled", ())
            if not timer.cancelled() and _is_timeout(getattr(timer, "_callback", None))
        )
    elif hasattr(loop, _TRACKED):
        # `track_timeouts` has wrapped this loop, and `prune` returns the timeouts that are still active.
        timeouts = getattr(loop, _TRACKED).prune()
    else:
        return True
    return any(attempt_context_of(variables) is context for variables in timeouts)


def track_timeouts(loop: Any) -> None:
    """Patch an asyncio loop such as uvloop, so that it records each timeout that is set on it.

    A durable task with an active timeout must not be suspended, so ``has_asyncio_timeout`` needs a list of the
    timeouts. The standard loop needs no patch, because it lists its timers in ``_scheduled``.
    """
    if hasattr(loop, "_scheduled"):
        return
    tracked = _TrackedTimeouts(loop.time)
    # If the loop cannot be patched, `has_asyncio_timeout` always assumes a timeout, so its tasks are never suspended.
    with suppress(AttributeError):
        loop.call_at = tracked.wrap(loop.call_at, is_relative=False)
        loop.call_later = tracked.wrap(loop.call_later, is_relative=True)
        setattr(loop, _TRACKED, tracked)


class _TrackedTimeouts:
    """The timeouts that were set on one loop, with the loop time at which each expires and its context variables."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._timeouts: list[tuple[Any, float, Variables]] = []  # (timer, expiry, context variables)
        self._prune_at = _PRUNE_AT_MIN  # The length at which finished timeouts are removed from the list.

    def wrap(self, schedule: Callable[..., Any], *, is_relative: bool) -> Callable[..., Any]:
        """Return a replacement for the loop's ``call_at`` or ``call_later`` that notes timeouts."""

        def call(when: float, callback: Any, *args: Any, context: Variables | None = None) -> Any:
            timer = schedule(when, callback, *args, context=context)
            if _is_timeout(callback):
                expires_s = when + self._now_s() if is_relative else when
                self._timeouts.append((timer, expires_s, copy_context() if context is None else context))
                if len(self._timeouts) >= self._prune_at:
                    self.prune()
            return timer

        return call

    def prune(self) -> list[Variables]:
        """Forget the timeouts that were cancelled or have expired, and return the context variables of the others."""
        # Keep timeouts for one second after their expiry, because a timer that is due may not have run yet.
        cutoff_s = self._now_s() - 1
        self._timeouts = [
            (timer, expires_s, variables)
            for timer, expires_s, variables in self._timeouts
            if not timer.cancelled() and expires_s > cutoff_s
        ]
        # Prune again when the list has doubled, which keeps the average cost per timeout constant.
        self._prune_at = max(_PRUNE_AT_MIN, 2 * len(self._timeouts))
        return [variables for _timer, _expires_s, variables in self._timeouts]


def _is_timeout(callback: Any) -> bool:
    """Return whether a timer's callback is one that asyncio uses for a timeout."""
    # `asyncio.wait` uses `_release_waiter`, and so does `wait_for` on Python 3.11.
    return getattr(callback, "__name__", "") in ("_release_waiter", "_on_timeout")
