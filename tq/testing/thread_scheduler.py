"""Whose turn it is: one thread at a time lets a simulated world go on, and any number may wait for it.

Theory. Threads that the world did not make come with the blocking calls of a client: those of a test, those of a
handler, those that a coroutine sends away (``to_thread``). Each may wait for what another one is to do, so nobody keeps
the turn while it waits, or while a plain handler runs in it:

- Before time passes, who has the turn gives way to those that have come meanwhile, and to those whose wait is over.
- Of those that wait, the first that came *drives*, and the others sleep. So plain handlers run in
  the thread of the test where it waits, too.
- While a plain handler runs, threads that come then may drive, for it may wait for them. Those that were there sleep
  on: time must not run away from a handler that works.
- A thread that a coroutine has sent away does not drive, as the coroutine would not.
- A coroutine has the turn while it runs. If it does nothing with it for IDLE_S of real time, it is taken to wait for
  another thread, which then gets the turn. The same holds for a plain handler and those that were there before.

Rejected: to let each thread go on until it has what it waits for (two that wait for
each other's tasks would wait in vain).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import attrs

from tq.errors import InvalidState

IDLE_TAKEOVER_S: Final = 1.0  # real time after which a turn is free that nobody makes use of
CLOSED_MESSAGE: Final = (
    "the simulation ended while this thread was still waiting for it. Join the thread before the `with` block ends."
)


@attrs.frozen
class CallingThread:
    """A thread in the middle of a call.

    Attributes:
        handlers: plain ones that ran when it came. While others run as well, it does not drive.
        is_sent: a handler has sent it. It drives only while a plain one runs, which may be what waits for it.
        is_late: another one was there.
    """

    handlers_on_entry: int
    is_from_handler: bool
    is_late: bool


@attrs.frozen(eq=False)
class Waiter:
    """A thread without the turn. ``end_ms``: when its wait is over."""

    thread_id: int
    is_ready: Callable[[], bool]
    deadline_ms: int | None
    gate: threading.Semaphore = attrs.field(factory=lambda: threading.Semaphore(0))


class ThreadScheduler:
    """
    Args:
        handlers: how many plain ones run.
    """

    def __init__(self, handlers: Callable[[], int]) -> None:
        self.holder = 0  # thread
        self._activity = 0
        self._count_handlers = handlers
        self._callers: dict[int, CallingThread] = {}  # in the order in which they came
        self._waiting: dict[int, Waiter] = {}
        self._is_closed = False
        self._mutex = threading.RLock()  # a finalizer may call, too

    @contextmanager
    def call(self, is_sent: bool) -> Iterator[None]:
        """Have the turn, but for the time of waits. Raises InvalidState: the simulation is over."""
        here = threading.get_ident()
        before = self._callers.get(here)
        had = self.holder == here
        if had and before is not None:
            yield
            return
        if not had:
            self.acquire()
        is_late = bool(self._callers) if before is None else before.is_late
        self._callers[here] = CallingThread(self._count_handlers(), is_sent, is_late and not had)
        try:
            yield
        finally:
            if before is None:
                del self._callers[here]
            else:
                self._callers[here] = before
            if not had and self.holder == here:
                self.release()

    def acquire(self) -> None:
        """Wait for the turn. Raises InvalidState."""
        with self._mutex:
            if self.holder == 0:
                self.holder = threading.get_ident()
                return
            waiter = self._add_waiter(lambda: True, None)
        self._sleep(waiter)

    def release(self) -> None:
        """Let another one have it."""
        with self._mutex:
            self._hand_to((self._find_ready() or self._find_driver()) if self._waiting else None)

    def yield_turn(self, is_ready: Callable[[], bool], end_ms: int | None) -> None:
        """Before one waits: let those go first who have something to do, or are to
        drive. Returns when it is ready, or drives."""
        here = threading.get_ident()
        while (self._waiting or not self._can_drive(here)) and not is_ready():
            with self._mutex:
                drives = self._can_drive(here)
                other = self._find_ready() or self._find_driver(before=here if drives else 0)
                if other is None and drives:
                    return
                if self._is_closed:
                    raise InvalidState(CLOSED_MESSAGE)
                waiter = self._add_waiter(is_ready, end_ms)
                self._hand_to(other)
            if not self._sleep(waiter):
                return

    def sleep_until(self, is_ready: Callable[[], bool]) -> None:
        """Wait for what another thread is about to end."""
        while not is_ready():
            with self._mutex:
                waiter = self._add_waiter(is_ready, None)
                self._hand_to(self._find_ready() or self._find_driver())
            self._sleep(waiter)

    @contextmanager
    def lend(self, thread: int) -> Iterator[None]:
        """A loop's thread has it meanwhile."""
        self.holder = thread
        self.record_activity()
        yield
        with self._mutex:
            if self.holder == thread:
                self.holder = threading.get_ident()
                return
        self.acquire()  # a coroutine has held up the loop

    def record_activity(self) -> None:
        """Who has the turn does something with it."""
        self._activity += 1

    @property
    def has_ready_waiter(self) -> bool:
        """Somebody has something to do."""
        return self._find_ready() is not None

    @property
    def is_late(self) -> bool:
        """This thread came while another one was in the middle of a call."""
        guest = self._callers.get(threading.get_ident())
        return guest is not None and guest.is_late

    @property
    def late_count(self) -> int:
        """Threads that came while others were there. They may be the real work that a coroutine waits for."""
        return sum(guest.is_late for guest in list(self._callers.values()))

    @property
    def late_waiting_count(self) -> int:
        """Those of them that wait now."""
        return sum(guest.is_late and thread in self._waiting for thread, guest in list(self._callers.items()))

    def earliest_deadline(self, end_ms: int | None) -> int | None:
        """Of this wait and those of all others."""
        ends = [end_ms, *(waiter.deadline_ms for waiter in list(self._waiting.values()))]
        return min((end_ms for end_ms in ends if end_ms is not None), default=None)

    def close(self) -> None:
        """Nobody is going to drive any more: end all waits."""
        with self._mutex:
            self._is_closed = True
            for waiter in self._waiting.values():
                waiter.gate.release()
            self._waiting.clear()

    # ---- with the mutex -----------------------------------------------------------------------------------------

    def _find_ready(self) -> Waiter | None:
        return next((waiter for waiter in list(self._waiting.values()) if waiter.is_ready()), None)

    def _find_driver(self, before: int = 0) -> Waiter | None:
        """The first that came and may drive, but none that came after the thread ``before``."""
        for thread in list(self._callers):
            if thread == before:
                return None
            if thread in self._waiting and self._can_drive(thread):
                return self._waiting[thread]
        return None

    def _can_drive(self, thread: int) -> bool:
        guest = self._callers.get(thread)
        return guest is None or guest.is_from_handler <= self._count_handlers() <= guest.handlers_on_entry

    def _hand_to(self, waiter: Waiter | None) -> None:
        self.record_activity()
        self.holder = 0
        if waiter is not None:
            self.holder = waiter.thread_id
            del self._waiting[waiter.thread_id]
            waiter.gate.release()

    def _add_waiter(self, is_ready: Callable[[], bool], end_ms: int | None) -> Waiter:
        waiter = Waiter(threading.get_ident(), is_ready, end_ms)
        self._waiting[waiter.thread_id] = waiter
        return waiter

    # ---- without the turn ---------------------------------------------------------------------------------------

    def _sleep(self, waiter: Waiter) -> bool:
        """Until it has the turn. False: nobody gave it, but nobody makes use of it either."""
        seen = self._activity
        is_given = True
        try:
            while not waiter.gate.acquire(timeout=IDLE_TAKEOVER_S):
                with self._mutex:
                    if waiter.thread_id in self._waiting and seen == self._activity and self._is_blocked():
                        is_given = False
                        self._hand_to(waiter)
                    seen = self._activity
        except BaseException:  # Ctrl-C
            with self._mutex:
                if self._waiting.pop(waiter.thread_id, None) is None and self.holder == waiter.thread_id:
                    self._hand_to(self._find_ready() or self._find_driver())
            raise
        if self.holder != waiter.thread_id:
            raise InvalidState(CLOSED_MESSAGE)
        return is_given

    def _is_blocked(self) -> bool:
        """A handler runs, and may wait for a thread that has not got the turn."""
        return self.holder != 0 or self._count_handlers() > 0
