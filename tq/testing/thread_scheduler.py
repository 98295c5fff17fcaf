"""Lets several threads share a simulation: one at a time has the *turn* and may touch it, while the others wait.

Threads enter through a client's blocking calls. They may belong to the test, to a handler, or to a coroutine's
``to_thread``. Any of them may be waiting for something that another must do, so no thread keeps the turn while it waits
or while it runs a ``def`` handler. To *drive* means to advance virtual time.

- Before time advances, the holder of the turn yields to threads that have arrived meanwhile or whose wait is over.
- Among the waiting threads, the one that arrived first drives, and the others sleep. ``def`` handlers therefore run in
  the test's thread whenever it is waiting.
- While a ``def`` handler runs, threads that arrive may drive, because the handler may be waiting for them. Threads that
  arrived earlier keep sleeping, so that time does not run ahead of a handler that is working.
- A thread that a coroutine started does not drive, just as the coroutine would not.
- A running coroutine has the turn. If it does not use it for ``IDLE_TAKEOVER_S`` of real time, it is assumed to be
  waiting for another thread, which takes over the turn. The same applies between a ``def`` handler and the threads that
  arrived before it.

Letting each thread run until its own wait ends was rejected, because two threads that wait for each other's tasks would
deadlock.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import attrs

from tq.errors import InvalidState

IDLE_TAKEOVER_S: Final = 1.0  # The real time after which an unused turn can be taken over.
CLOSED_MESSAGE: Final = (
    "the simulation ended while this thread was still waiting for it. Join the thread before the `with` block ends."
)


@attrs.frozen
class CallingThread:
    """A thread that is inside a call to the simulation.

    Attributes:
        handlers_on_entry: The number of ``def`` handlers that were running when it arrived. It does not drive while
            more are running.
        is_from_handler: Whether a handler started it. Such a thread drives only while a ``def`` handler is running,
            which may be waiting for it.
        is_late: Whether another thread was already inside a call.
    """

    handlers_on_entry: int
    is_from_handler: bool
    is_late: bool


@attrs.frozen(eq=False)
class Waiter:
    """A thread that is waiting for the turn. ``deadline_ms`` is the virtual time at which its wait times out."""

    thread_id: int
    is_ready: Callable[[], bool]
    deadline_ms: int | None
    gate: threading.Semaphore = attrs.field(factory=lambda: threading.Semaphore(0))


class ThreadScheduler:
    """A scheduler that gives one thread at a time exclusive access to the simulation, which is called the turn.

    ``count_handlers`` returns the number of running ``def`` handlers.
    """

    def __init__(self, count_handlers: Callable[[], int]) -> None:
        self.holder = 0  # The ID of the thread that has the turn, or 0.
        self._activity = 0
        self._count_handlers = count_handlers
        self._callers: dict[int, CallingThread] = {}  # In order of arrival.
        self._waiting: dict[int, Waiter] = {}
        self._is_closed = False
        self._mutex = threading.RLock()  # Reentrant, because a finalizer can call a client.

    @contextmanager
    def call(self, is_from_handler: bool) -> Iterator[None]:
        """Give this thread exclusive access to the simulation during the block, except while the thread waits.

        Calls may be nested. Raises ``InvalidState`` if the simulation ends.
        """
        thread_id = threading.get_ident()
        outer = self._callers.get(thread_id)
        had_turn = self.holder == thread_id
        if had_turn and outer is not None:
            yield
            return
        if not had_turn:
            self.acquire()
        is_late = bool(self._callers) if outer is None else outer.is_late
        self._callers[thread_id] = CallingThread(self._count_handlers(), is_from_handler, is_late and not had_turn)
        try:
            yield
        finally:
            if outer is None:
                del self._callers[thread_id]
            else:
                self._callers[thread_id] = outer
            if not had_turn and self.holder == thread_id:
                self.release()

    def acquire(self) -> None:
        """Wait for the turn. Raises ``InvalidState`` if the simulation ends."""
        with self._mutex:
            if self.holder == 0:
                self.holder = threading.get_ident()
                return
            waiter = self._add_waiter(lambda: True, None)
        self._sleep(waiter)

    def release(self) -> None:
        """Pass the turn to a thread whose wait is over, or else to a waiting thread that may advance virtual time."""
        with self._mutex:
            self._hand_to((self._find_ready() or self._find_driver()) if self._waiting else None)

    def yield_turn(self, is_ready: Callable[[], bool], deadline_ms: int | None) -> None:
        """Let other threads run first if their wait is over, or if they arrived earlier and may advance time.

        Return when ``is_ready`` is true or this thread may advance virtual time. ``deadline_ms`` is the virtual time at
        which this thread's wait expires.
        """
        thread_id = threading.get_ident()
        while (self._waiting or not self._can_drive(thread_id)) and not is_ready():
            with self._mutex:
                can_drive = self._can_drive(thread_id)
                other = self._find_ready() or self._find_driver(before=thread_id if can_drive else 0)
                if other is None and can_drive:
                    return
                if self._is_closed:
                    raise InvalidState(CLOSED_MESSAGE)
                waiter = self._add_waiter(is_ready, deadline_ms)
                self._hand_to(other)
            if not self._sleep(waiter):
                return

    def sleep_until(self, is_ready: Callable[[], bool]) -> None:
        """Wait for a condition that another thread will make true, without advancing virtual time in this thread."""
        while not is_ready():
            with self._mutex:
                waiter = self._add_waiter(is_ready, None)
                self._hand_to(self._find_ready() or self._find_driver())
            self._sleep(waiter)

    @contextmanager
    def lend(self, thread_id: int) -> Iterator[None]:
        """Give the turn to an event loop's thread during the block."""
        self.holder = thread_id
        self.record_activity()
        yield
        with self._mutex:
            if self.holder == thread_id:
                self.holder = threading.get_ident()
                return
        self.acquire()  # A coroutine blocked the loop, and another thread took over the turn.

    def record_activity(self) -> None:
        """Note that the turn is being used, which postpones a takeover."""
        self._activity += 1

    @property
    def has_ready_waiter(self) -> bool:
        """Whether a waiting thread is ready to continue."""
        return self._find_ready() is not None

    @property
    def is_late(self) -> bool:
        """Whether this thread arrived while another was inside a call."""
        caller = self._callers.get(threading.get_ident())
        return caller is not None and caller.is_late

    @property
    def late_count(self) -> int:
        """The number of threads that called the simulation while another thread was already inside a call.

        A coroutine may be awaiting such a thread, for example through ``to_thread``.
        """
        return sum(caller.is_late for caller in list(self._callers.values()))

    @property
    def late_waiting_count(self) -> int:
        """The number of late threads that are waiting for the turn."""
        return sum(caller.is_late and thread_id in self._waiting for thread_id, caller in list(self._callers.items()))

    def earliest_deadline(self, deadline_ms: int | None) -> int | None:
        """Return the earliest of this deadline and those of all waiting threads, or None."""
        deadlines_ms = [deadline_ms, *(waiter.deadline_ms for waiter in list(self._waiting.values()))]
        return min((deadline_ms for deadline_ms in deadlines_ms if deadline_ms is not None), default=None)

    def close(self) -> None:
        """Wake all waiting threads with ``InvalidState``, because nothing will drive any more."""
        with self._mutex:
            self._is_closed = True
            for waiter in self._waiting.values():
                waiter.gate.release()
            self._waiting.clear()

    # ---- called with the mutex held -------------------------------------------------------------------

    def _find_ready(self) -> Waiter | None:
        return next((waiter for waiter in list(self._waiting.values()) if waiter.is_ready()), None)

    def _find_driver(self, before: int = 0) -> Waiter | None:
        """Return the waiting thread that arrived first and may advance virtual time, or None.

        If ``before`` is a thread ID, only threads that arrived before that thread are considered.
        """
        for thread_id in list(self._callers):
            if thread_id == before:
                return None
            if thread_id in self._waiting and self._can_drive(thread_id):
                return self._waiting[thread_id]
        return None

    def _can_drive(self, thread_id: int) -> bool:
        """Return whether a thread may advance virtual time now.

        If a ``def`` task function has started since the thread entered the simulation and is still running, the answer
        is False. Otherwise, time would run ahead of that function.

        A thread that a task started may advance time only while at least one ``def`` task function is running, because
        that function may be waiting for the thread.
        """
        caller = self._callers.get(thread_id)
        return caller is None or caller.is_from_handler <= self._count_handlers() <= caller.handlers_on_entry

    def _hand_to(self, waiter: Waiter | None) -> None:
        """Give the turn to a waiting thread and wake it. With None, no thread holds the turn."""
        self.record_activity()
        self.holder = 0
        if waiter is not None:
            self.holder = waiter.thread_id
            del self._waiting[waiter.thread_id]
            waiter.gate.release()

    def _add_waiter(self, is_ready: Callable[[], bool], deadline_ms: int | None) -> Waiter:
        waiter = Waiter(threading.get_ident(), is_ready, deadline_ms)
        self._waiting[waiter.thread_id] = waiter
        return waiter

    # ---- called without the turn ----------------------------------------------------------------------

    def _sleep(self, waiter: Waiter) -> bool:
        """Block until this thread has exclusive access to the simulation (the turn).

        Normally another thread hands the turn over, and the result is True. A task function may instead be blocked
        waiting for this very thread. If the turn goes unused for ``IDLE_TAKEOVER_S`` real seconds while a task function
        runs, this thread takes the turn, and the result is False.

        Raises ``InvalidState`` if the simulation ends.
        """
        last_activity = self._activity
        was_handed_over = True
        try:
            while not waiter.gate.acquire(timeout=IDLE_TAKEOVER_S):
                with self._mutex:
                    if waiter.thread_id in self._waiting and last_activity == self._activity and self._is_blocked():
                        was_handed_over = False
                        self._hand_to(waiter)
                    last_activity = self._activity
        except BaseException:  # Ctrl-C
            with self._mutex:
                if self._waiting.pop(waiter.thread_id, None) is None and self.holder == waiter.thread_id:
                    self._hand_to(self._find_ready() or self._find_driver())
            raise
        if self.holder != waiter.thread_id:
            raise InvalidState(CLOSED_MESSAGE)
        return was_handed_over

    def _is_blocked(self) -> bool:
        """Return whether a handler is running, which may be waiting for a thread that does not have the turn."""
        return self.holder != 0 or self._count_handlers() > 0
