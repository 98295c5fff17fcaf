"""A lock and an event for tq's code that runs in a handler's thread, where an interrupt can arrive at any instruction.

An interrupt between acquiring a lock and entering its ``with`` block leaves the lock locked. No Python code can close
that gap. A reentrant lock, however, records its owner, so the interrupted thread can release it afterwards without any
risk of releasing another thread's lock. ``threading.Event``, ``Condition`` and ``queue.Queue`` contain plain locks.
"""

import threading
import weakref
from contextlib import suppress
from typing import Final

_locks: Final[set[weakref.ref[threading.RLock]]] = set()


def new_lock() -> threading.RLock:
    """Return a reentrant lock that ``release_own_locks`` covers."""
    lock = threading.RLock()
    _locks.add(weakref.ref(lock, _locks.discard))
    return lock


def release_own_locks() -> None:
    """Release each lock from ``new_lock`` that this thread holds. Call this outside all of their ``with`` blocks."""
    for reference in _locks.copy():
        if (lock := reference()) is not None:
            release_if_owned(lock)


def release_if_owned(lock: threading.RLock) -> None:
    """Release a reentrant lock as many times as this thread has acquired it."""
    with suppress(RuntimeError):
        while True:
            lock.release()


class Event:
    """A ``threading.Event`` without a shared lock, so that an interrupted waiter cannot block ``set``."""

    __slots__ = ("_is_set", "_waiters")

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: list[threading.Lock] = []

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for waiter in self._waiters.copy():
            with suppress(RuntimeError):  # An earlier call has released it.
                waiter.release()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        """Block until the event is set or ``timeout`` seconds have passed, and return whether it was set."""
        if self._is_set:
            return True
        waiter = threading.Lock()
        waiter.acquire()
        self._waiters.append(waiter)
        try:
            # Check again, because `set` may have missed the new waiter.
            return self._is_set or waiter.acquire(timeout=-1 if timeout is None else max(0, timeout))
        finally:
            self._waiters.remove(waiter)
