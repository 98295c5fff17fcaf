"""Lists the timers of an asyncio loop, and finds out what each one does.

The standard loop keeps its timers in a private heap. Other loops, such as uvloop, hide them, so ``track_timers`` wraps
their public ``call_at`` and ``call_later``. A timeout's target is found among the objects that its callback refers
to.
"""

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import Context as Variables
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any, Final
from weakref import ref

from tq.runtime.asyncio_tasks import anyio_scope_host, callback_referents, is_defined_by_asyncio

_TRACKED: Final = "tq_tracked_timers"  # The attribute of a wrapped loop that holds its timers.
_PACKAGE_DIRECTORIES: Final = frozenset({"site-packages", "dist-packages"})
_WAKING_MODULES: Final = ("asyncio.locks", "asyncio.queues", "asyncio.taskgroups", "asyncio.timeouts", "anyio.")


@dataclass(eq=False)
class Timer:
    """A callback that a loop will run at the loop time ``when``, with the context variables ``variables``."""

    when: float
    callback: Callable[..., object]
    args: tuple[Any, ...]
    variables: Variables
    handle: Any = None

    def is_sleep(self) -> bool:
        """Return whether the timer ends an ``asyncio.sleep``."""
        return self.callback is sys.modules["asyncio.futures"]._set_result_unless_cancelled

    def is_housekeeping(self) -> bool:
        """Return whether an installed library has set the timer for its own purposes, such as closing idle connections.

        A library's timeout must refer to what it interrupts or wakes: a task, future, event, queue or cancel scope.
        """
        filename = getattr(getattr(self.callback, "__code__", None), "co_filename", "")
        if _PACKAGE_DIRECTORIES.isdisjoint(filename.replace("\\", "/").split("/")):
            return False
        values = [*self.args, *callback_referents(self.callback)]
        values += gc.get_referents(*values)  # This finds attributes also in slots, without running a property.
        values += [item for value in values if type(value) is dict for item in value.values()]
        is_future = sys.modules["asyncio"].isfuture
        return not any(is_future(value) or type(value).__module__.startswith(_WAKING_MODULES) for value in values)

    def interrupts(self) -> list[Any]:
        """Return the tasks and futures that the timer cancels or wakes, if it is a timeout of asyncio or anyio.

        ``loop.call_later(delay, task.cancel)`` counts as such a timeout too.
        """
        return [] if self.is_sleep() else self._interrupts()

    def abandons(self) -> list[Any]:
        """Return the tasks for which ``asyncio.as_completed`` stops waiting, if the timer is its timeout."""
        is_future = sys.modules["asyncio"].isfuture
        return [item for value in self._referents() if isinstance(value, set) for item in value if is_future(item)]

    def fire(self) -> None:
        """Make the timer expire now."""
        if (scope := self._anyio_scope()) is not None:
            scope.deadline = sys.modules["asyncio"].get_running_loop().time()
        else:
            self.handle.cancel()
            self.callback(*self.args)

    def _interrupts(self) -> list[Any]:
        is_future, owner = sys.modules["asyncio"].isfuture, getattr(self.callback, "__self__", None)
        if (scope := self._anyio_scope()) is not None:
            return list(filter(is_future, [anyio_scope_host(scope)]))
        if is_future(owner):
            return [owner] if self.callback == owner.cancel else []  # type: ignore[union-attr]
        return list(filter(is_future, self._referents()))

    def _referents(self) -> Iterator[Any]:
        """Yield the objects that the callback refers to, if asyncio defines it. Other callbacks could do anything."""
        if is_defined_by_asyncio(self.callback):
            yield from self.args
            yield from callback_referents(self.callback)
            yield from getattr(getattr(self.callback, "__self__", None), "__dict__", {}).values()

    def _anyio_scope(self) -> Any:
        anyio, owner = sys.modules.get("anyio"), getattr(self.callback, "__self__", None)
        return owner if anyio is not None and isinstance(owner, anyio.CancelScope) else None


def list_timers(loop: Any) -> list[Timer] | None:
    """Return the timers that are set on a loop, or None if they are unknown. Any thread may call this."""
    if (tracked := getattr(loop, _TRACKED, None)) is not None:
        return tracked.timers()  # type: ignore[no-any-return]
    return _heap_timers(loop) if _has_timer_heap(loop) else None


def _has_timer_heap(loop: Any) -> bool:
    return hasattr(loop, "_scheduled")


def _heap_timers(loop: Any) -> list[Timer]:
    handles = [handle for handle in list(loop._scheduled) if not handle.cancelled()]
    return [Timer(handle.when(), handle._callback, handle._args, handle._context, handle) for handle in handles]


def track_timers(loop: Any) -> None:
    """Make ``list_timers`` work for a loop that hides its timers. Call this before the loop has any.

    The timers of a loop that rejects new attributes stay unknown.
    """
    if not _has_timer_heap(loop):
        with suppress(AttributeError):
            _TrackedTimers(loop)


class _TrackedTimers:
    """Replaces a loop's ``call_at`` and ``call_later`` with methods that also record the timer."""

    def __init__(self, loop: Any) -> None:
        self._now_s, self._call_at, self._call_later = loop.time, loop.call_at, loop.call_later
        # Only the loop refers to a callback, so a cancelled timer keeps none of its task's objects alive. Unlike a
        # `WeakSet`, a dictionary keeps the order of creation, and another thread can copy it atomically.
        self._callbacks: dict[ref[_TrackedCallback], None] = {}
        loop.call_at, loop.call_later = self.call_at, self.call_later
        setattr(loop, _TRACKED, self)

    def call_at(self, when: float, callback: Any, *args: Any, context: Variables | None = None) -> Any:
        return self._set(self._call_at, when, when, callback, args, context)

    def call_later(self, delay: float, callback: Any, *args: Any, context: Variables | None = None) -> Any:
        return self._set(self._call_later, delay, self._now_s() + delay, callback, args, context)

    def timers(self) -> list[Timer]:
        timers = [callback.timer for reference in list(self._callbacks) if (callback := reference()) is not None]
        return [timer for timer in timers if timer is not None and not timer.handle.cancelled()]

    def _set(
        self, schedule: Any, time: float, when: float, callback: Any, args: tuple[Any, ...], context: Variables | None
    ) -> Any:
        if type(callback) is _TrackedCallback:  # A loop implements one of the two methods with the other.
            return schedule(time, callback, context=context)
        timer = Timer(when, callback, args, copy_context() if context is None else context)
        tracked = _TrackedCallback(timer)
        timer.handle = schedule(time, tracked, context=timer.variables)
        self._callbacks[ref(tracked, self._callbacks.pop)] = None
        return timer.handle


class _TrackedCallback:
    """Runs a timer's callback. ``timer`` is None afterwards."""

    def __init__(self, timer: Timer) -> None:
        self.timer: Timer | None = timer

    def __call__(self) -> None:
        timer, self.timer = self.timer, None
        if timer is not None:
            timer.callback(*timer.args)
