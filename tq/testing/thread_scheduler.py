"""Lets several threads share a simulation: one thread at a time has control and may use it, while the others wait.

Threads enter through a client's blocking calls. They may belong to the test, to a handler, or to a coroutine's
``to_thread``. Any of them may be waiting for something that another must do, so no thread keeps control while it waits
or while it runs a ``def`` handler.

- Before virtual time advances, the thread in control yields to threads that have arrived meanwhile or whose wait is
  over.
- Among the waiting threads, the one that arrived first advances time, and the others sleep. ``def`` handlers therefore
  run in the test's thread whenever it is waiting.
- While a ``def`` handler runs, threads that arrive may advance time, because the handler may be waiting for them.
  Threads that arrived earlier keep sleeping, so that time does not run ahead of a handler that is working.
- A thread that a coroutine started does not advance time, just as the coroutine would not.
- A running coroutine has control. If it does not use the simulation for ``IDLE_TAKEOVER_S`` of real time, it is assumed
  to be waiting for another thread, which takes over. The same applies between a ``def`` handler and the threads that
  arrived before it.

Letting each thread run until its own wait ends was rejected, because two threads that wait for each other's tasks would
deadlock.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import attrs

from tq.errors import InvalidState

IDLE_TAKEOVER_S: Final = 1.0  # The real time after which another thread can take over an unused simulation.
NO_THREAD: Final = 0
CLOSED_MESSAGE: Final = (
    "the simulation ended while this thread was still waiting for it. Join the thread before the `with` block ends."
)


@attrs.frozen
class CallingThread:
    """A thread that is inside a call to the simulation.

    Attributes:
        handlers_on_entry: The number of ``def`` handlers that were running when it arrived. It does not advance time
            while more are running.
        is_from_handler: Whether a handler started it. Such a thread advances time only while a ``def`` handler is
            running, which may be waiting for it.
        is_secondary_caller: Whether it arrived while another thread was already inside a call.
    """

    handlers_on_entry: int
    is_from_handler: bool
    is_secondary_caller: bool


@attrs.frozen(eq=False)
class Waiter:
    """A thread that is waiting for control of the simulation.

    Attributes:
        is_ready: Returns whether the thread's wait is over.
        deadline_ms: The virtual time at which its wait times out.
        wakeup: The semaphore on which the thread sleeps.
    """

    thread_id: int
    is_ready: Callable[[], bool]
    deadline_ms: int | None
    wakeup: threading.Semaphore = attrs.field(factory=lambda: threading.Semaphore(0))


class ThreadScheduler:
    """A scheduler that gives one thread at a time control of the simulation, which means exclusive access to it."""

    def __init__(self, count_handlers: Callable[[], int]) -> None:
        """Create the scheduler. ``count_handlers`` returns the number of ``def`` task functions that are running."""
        self.controlling_thread_id = NO_THREAD  # The ID of the thread that controls the simulation.
        self._activity = 0  # Counts uses of the simulation. A waiting thread may take over if this stops growing.
        self._count_handlers = count_handlers
        self._callers: dict[int, CallingThread] = {}  # In order of arrival.
        self._waiting: dict[int, Waiter] = {}
        self._is_closed = False
        self._mutex = threading.RLock()  # Reentrant, because a finalizer can call a client.

    @contextmanager
    def call(self, is_from_handler: bool) -> Iterator[None]:
        """Give this thread control during the block, except while the thread waits.

        Raises ``InvalidState`` if the simulation ends. Blocks can be nested, because the simulation runs task functions
        that can call it again.
        """
        thread_id = threading.get_ident()
        enclosing_call = self._callers.get(thread_id)
        had_control = self.controlling_thread_id == thread_id
        # A nested call from a thread that still has control needs no bookkeeping.
        if had_control and enclosing_call is not None:
            yield
            return
        if not had_control:
            self.acquire()
        is_secondary_caller = bool(self._callers) if enclosing_call is None else enclosing_call.is_secondary_caller
        self._callers[thread_id] = CallingThread(
            self._count_handlers(), is_from_handler, is_secondary_caller and not had_control
        )
        try:
            yield
        finally:
            if enclosing_call is None:
                del self._callers[thread_id]
            else:
                self._callers[thread_id] = enclosing_call
            # Release only the control that this call acquired, and only if no other thread has taken it over.
            if not had_control and self.controlling_thread_id == thread_id:
                self.release()

    def acquire(self) -> None:
        """Wait for exclusive control of the simulation. Raises ``InvalidState`` if the simulation ends."""
        with self._mutex:
            if self.controlling_thread_id == NO_THREAD:
                self.controlling_thread_id = threading.get_ident()
                return
            # This thread waits only for control, so it has no deadline and is always ready to continue.
            waiter = self._add_waiter(lambda: True, None)
        self._sleep(waiter)

    def release(self) -> None:
        """Give up control of the simulation.

        Control passes to a thread whose wait is over, or else to a waiting thread that may advance virtual time.
        """
        with self._mutex:
            self._give_control_to(
                (self._find_ready() or self._find_thread_to_advance_time()) if self._waiting else None
            )

    def yield_control(self, is_ready: Callable[[], bool], deadline_ms: int | None) -> None:
        """Before this thread advances virtual time, hand control to any other thread that must go first.

        Return when ``is_ready`` is true or this thread may advance time. ``deadline_ms`` is the virtual time at which
        this thread's wait expires.
        """
        thread_id = threading.get_ident()
        while (self._waiting or not self._can_advance_time(thread_id)) and not is_ready():
            with self._mutex:
                can_advance = self._can_advance_time(thread_id)
                # If this thread may advance time, only a thread that arrived earlier takes precedence over it.
                other = self._find_ready() or self._find_thread_to_advance_time(
                    before=thread_id if can_advance else None
                )
                if other is None and can_advance:
                    return
                if self._is_closed:
                    raise InvalidState(CLOSED_MESSAGE)
                waiter = self._add_waiter(is_ready, deadline_ms)
                self._give_control_to(other)
            was_handed_over = self._sleep(waiter)
            # This thread took control by itself, because nothing had used the simulation for a while. The other threads
            # are probably waiting for this one, so do not yield to them again.
            if not was_handed_over:
                return

    def sleep_until(self, is_ready: Callable[[], bool]) -> None:
        """Wait for a condition that another thread will make true, without advancing virtual time in this thread."""
        while not is_ready():
            with self._mutex:
                waiter = self._add_waiter(is_ready, None)
                self._give_control_to(self._find_ready() or self._find_thread_to_advance_time())
            self._sleep(waiter)

    @contextmanager
    def lend(self, thread_id: int) -> Iterator[None]:
        """Give control of the simulation to an event loop's thread during the block, so that its coroutines can use it.

        The calling thread has control again after the block.
        """
        self.controlling_thread_id = thread_id
        self.record_activity()
        yield
        with self._mutex:
            if self.controlling_thread_id == thread_id:
                self.controlling_thread_id = threading.get_ident()
                return
        # A coroutine blocked the loop for so long that a third thread took control. Wait to get it back.
        self.acquire()

    def record_activity(self) -> None:
        """Note that the simulation is being used, which keeps waiting threads from taking it over as unused."""
        self._activity += 1

    @property
    def has_ready_waiter(self) -> bool:
        return self._find_ready() is not None

    @property
    def is_secondary_caller(self) -> bool:
        """Whether this thread called the simulation while another thread's call to it was still in progress."""
        caller = self._callers.get(threading.get_ident())
        return caller is not None and caller.is_secondary_caller

    @property
    def secondary_caller_count(self) -> int:
        """The number of threads that called the simulation while another thread's call was still in progress.

        A coroutine may be awaiting such a thread, for example through ``to_thread``.
        """
        return sum(caller.is_secondary_caller for caller in list(self._callers.values()))

    @property
    def waiting_secondary_caller_count(self) -> int:
        """The number of threads that arrived during another thread's call, and are now waiting for the simulation."""
        return sum(
            caller.is_secondary_caller and thread_id in self._waiting
            for thread_id, caller in list(self._callers.items())
        )

    def earliest_deadline(self, deadline_ms: int | None) -> int | None:
        """Return the earliest of this deadline and those of all waiting threads, or None."""
        deadlines_ms = [deadline_ms, *(waiter.deadline_ms for waiter in list(self._waiting.values()))]
        return min((deadline_ms for deadline_ms in deadlines_ms if deadline_ms is not None), default=None)

    def close(self) -> None:
        """Make all waiting threads raise ``InvalidState``, because their waits would never end."""
        with self._mutex:
            self._is_closed = True
            for waiter in self._waiting.values():
                waiter.wakeup.release()
            self._waiting.clear()

    # ---- called with the mutex held -------------------------------------------------------------------

    def _find_ready(self) -> Waiter | None:
        return next((waiter for waiter in list(self._waiting.values()) if waiter.is_ready()), None)

    def _find_thread_to_advance_time(self, before: int | None = None) -> Waiter | None:
        """Return the waiting thread that arrived first and may advance virtual time, or None.

        If ``before`` is a thread ID, only threads that arrived before that thread are considered.
        """
        for thread_id in list(self._callers):
            if thread_id == before:
                return None
            if thread_id in self._waiting and self._can_advance_time(thread_id):
                return self._waiting[thread_id]
        return None

    def _can_advance_time(self, thread_id: int) -> bool:
        """Return whether a thread may advance virtual time now. The module's docstring has the rules."""
        # ``_callers`` has the threads that are inside a call to the simulation. Other threads are not restricted.
        caller = self._callers.get(thread_id)
        if caller is None:
            return True
        handlers_min = 1 if caller.is_from_handler else 0
        return handlers_min <= self._count_handlers() <= caller.handlers_on_entry

    def _give_control_to(self, waiter: Waiter | None) -> None:
        self.record_activity()
        self.controlling_thread_id = NO_THREAD
        if waiter is not None:
            self.controlling_thread_id = waiter.thread_id
            del self._waiting[waiter.thread_id]
            waiter.wakeup.release()

    def _add_waiter(self, is_ready: Callable[[], bool], deadline_ms: int | None) -> Waiter:
        waiter = Waiter(threading.get_ident(), is_ready, deadline_ms)
        self._waiting[waiter.thread_id] = waiter
        return waiter

    # ---- called by a thread that is not in control ----------------------------------------------------

    def _sleep(self, waiter: Waiter) -> bool:
        """Block until this thread has control of the simulation, and return whether another thread handed control over.

        A running task function may instead be blocked waiting for this very thread. If the simulation goes unused for
        ``IDLE_TAKEOVER_S`` real seconds while a task function runs, this thread therefore takes control by itself, and
        the result is False.

        Raises ``InvalidState`` if the simulation ends.
        """
        last_activity = self._activity
        was_handed_over = True
        try:
            while not waiter.wakeup.acquire(timeout=IDLE_TAKEOVER_S):
                with self._mutex:
                    if (
                        waiter.thread_id in self._waiting
                        and last_activity == self._activity
                        and self._is_user_code_running()
                    ):
                        was_handed_over = False
                        self._give_control_to(waiter)
                    last_activity = self._activity
        except BaseException:  # Ctrl-C
            with self._mutex:
                # Stop waiting. If control had just been given to this thread, pass it on, so that the other threads do
                # not hang.
                if self._waiting.pop(waiter.thread_id, None) is None and self.controlling_thread_id == waiter.thread_id:
                    self._give_control_to(self._find_ready() or self._find_thread_to_advance_time())
            raise
        # Only ``close`` wakes a thread without giving it control.
        if self.controlling_thread_id != waiter.thread_id:
            raise InvalidState(CLOSED_MESSAGE)
        return was_handed_over

    def _is_user_code_running(self) -> bool:
        """Return whether user code is running, which may be blocked on a thread that is waiting for the simulation."""
        # User code runs in the thread that has control, and in synchronous task functions (handlers).
        return self.controlling_thread_id != NO_THREAD or self._count_handlers() > 0
