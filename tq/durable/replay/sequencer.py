"""Decides when each step, sleep or wait of a durable task may continue, so that every replay has the same order of
events.

A call that cannot continue immediately gets a ``Waiter``. Whenever none of the function's coroutines can run, the
sequencer resumes the first of these that it has:

1. calls with an outcome that an earlier run stored, in the stored order;
2. calls with a new outcome, in the order in which the outcomes were stored;
3. calls that reuse an outcome of a failed attempt, earliest first;
4. new calls that were held back during the replay, which start together;
5. callers that only wait until nothing else can run.

Invariants:

- On an event loop, one outcome is delivered at a time, and the function runs until it blocks before the next. The
  function therefore sees the same sequence of events on every run. Threads receive their outcomes immediately.
- In a checked history, no new call starts while a history entry is unmatched, unless an operator has allowed it.
- While a call waits for another that the function has not made yet, a timer is running. When it fires, the stored order
  is given up or the task pauses, so changed code cannot hang.

All state is guarded by the step log's lock.
"""

import heapq
import math
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from itertools import count
from typing import Any, Final, Protocol

from tq.attempt.state import AttemptState
from tq.durable.history.entries import Entry, History
from tq.durable.history.writer import StepWriter
from tq.durable.replay.call_sites import current_site
from tq.durable.replay.cancellations import Expiry, expire_timeout
from tq.durable.replay.loops import Loop, are_all_blocked, is_handler_thread, open_loop, shielded
from tq.durable.replay.matching import Call, Matcher
from tq.durable.replay.suspension import WaitTracker
from tq.model.divergence import HELD_CALLS_MAX, Cause
from tq.model.step_record import READING_NAME, Kind
from tq.util.event_loop import current_loop_library, current_loop_task
from tq.util.interrupt_safe import Event

PATIENCE_MS: Final = 5_000  # How long a replay waits for the next record's call. It diverges after twice as long.
BACKLOG_POLL_MS: Final = 250  # How often the stalled try of a paused task checks whether tasks need its slot.
HANDOVER_POLL_MS: Final = 20  # How often a stalled replay checks whether to hand its task over to a fallback worker.
POLL_S: Final = 0.02  # How often a held thread checks the timers.
CATCH_UP_POLL_S: Final = 0.005
CATCH_UP_POLLS: Final = 40  # The number of polls without a match after which a thread raises its error.
FROZEN_POLLS: Final = 5  # If the clock is virtual and stands still, this many polls count as one stall timeout.


CHECK: Final[ContextVar[Sequencer | None]] = ContextVar("tq_check", default=None)
"""The verifying replay that the caller belongs to. Coroutines and threads that outlive it must not join the retry."""


class Waiter:
    """A step, sleep or wait of a durable task that is blocked until the sequencer lets it continue."""

    __slots__ = ("call", "event", "expiry", "is_cancelled", "is_waiting", "task", "thread")

    def __init__(self, call: Call, event: Any, task: Any) -> None:
        self.call = call
        self.event = event  # Set when the call may continue.
        # The waiting trio or asyncio task. None if no event loop can wake the caller, which then polls.
        self.task = task
        self.thread = threading.current_thread() if task is None else None
        self.is_waiting = True  # False once the call has been resumed or has given up waiting.
        self.is_cancelled = False  # Whether the call was cancelled, and only waits for the right moment to raise that.
        # If a timeout cancelled the call in an earlier run, the replay tries to fire that timeout again. This is the
        # result of that try, or None before it.
        self.expiry: Expiry | None = None


_Heap = list[tuple[float, int, Waiter]]


class SequencedRun(Protocol):
    """The members of ``StepLog`` that its ``Sequencer`` uses."""

    context: AttemptState
    writer: StepWriter
    waits: WaitTracker
    stall_timeout_ms: int
    is_dry_run: bool
    is_rehearsal: bool
    history: History
    was_paused: bool
    can_hand_over: bool

    @property
    def now_ms(self) -> int: ...
    @property
    def requires_full_replay(self) -> bool: ...
    @property
    def is_async(self) -> bool: ...
    @property
    def pause_by_ms(self) -> int | None: ...
    def diverge(self, cause: Cause, entry: Entry, detail: str = "") -> None: ...
    def ended_s(self, key: bytes) -> float: ...
    def note_end_in_next_record(self, key: bytes) -> None: ...
    def record_abandoned(self, keys: list[bytes]) -> None: ...


class Sequencer:
    """Resumes a task's concurrent calls one at a time. A sequencer lasts for one call of the task function."""

    def __init__(self, step_log: SequencedRun, matcher: Matcher, *, is_verifying_code: bool = False) -> None:
        self.matcher = matcher  # Pairs the function's calls with the entries of its step history.
        # Whether the function runs only to verify that its code still matches a failed attempt.
        self.is_verifying_code = is_verifying_code
        self.is_stopped = False  # Whether this call of the task function is over, so that nothing more may start.
        self.on_stop: Any = None  # Cancels the function once the verification of a failed attempt is complete.
        # The running calls that match no history entry, but that an operator has allowed in order to resume a paused
        # task. The task's other calls wait for them.
        self.operator_allowed_calls: set[Call] = set()
        self._step_log = step_log
        self._lock = step_log.writer.lock
        self._loop: Loop | None = None  # The event loop on which the function's coroutines run, if any.
        self._recorded_outcomes: _Heap = []  # Calls whose outcome an earlier run stored, in the stored order.
        self._new_outcomes: deque[Waiter] = deque()  # Calls whose outcome this run has just stored, oldest first.
        self._reused_outcomes: _Heap = []  # Calls that reuse the outcome of a failed attempt, in the stored order.
        # Calls without a stored outcome, which may start only after the replay.
        self._held_new_calls: dict[Call, Waiter] = {}
        # The first held calls that were cancelled, as by a short timeout, while the replay was stalled.
        self._cancelled_held_calls: list[Call] = []
        self._idle_waiters: list[Waiter] = []  # Calls that only wait until nothing else can run.
        self.parked: list[Waiter] = []  # Calls that wait for their cancellation, because the task is unwinding.
        self._tie_breakers = count()  # Breaks ties in the heaps.
        self._waiting_coroutine_count = 0  # The number of waiters that the event loop wakes. The other waiters poll.
        self._is_resume_scheduled = False  # Whether the loop will call `_on_blocked` when no coroutine can run.
        self._stalled_since_ms: int | None = None  # When the replay was first seen to make no progress.
        self._is_order_relaxed = False  # Whether a stall has made the sequencer give up the stored order.

    # ---- Queueing calls. Each returns the waiter to block on, or None if the call may continue now. ----

    def queue_recorded_outcome(self, call: Call) -> Waiter | None:
        """Queue a call whose outcome an earlier run stored, so that outcomes are replayed in their stored order.

        A thread never waits. A coroutine waits unless its outcome is next in order and no other coroutine could run
        first. If a timeout cancelled the call in that run (``Kind.CUT``), a coroutine always waits, because that
        timeout has to fire again.

        An *optional* entry is one that the replay need not use, such as a result of a failed attempt.
        """
        entry = call.entry
        assert entry is not None
        assert entry.end_order is not None
        with self._lock:
            is_optional = self.matcher.is_optional(entry)
            # The outcome is due if every call with an earlier outcome has been made. Only a checked history
            # enforces that.
            is_due = not self._step_log.requires_full_replay or (
                not is_optional and entry.end_order < self.matcher.first_uncalled_order
            )
            loop = self._own_loop()
            if loop is None or (is_due and entry.step.kind is not Kind.CUT and self._is_only_runnable(loop)):
                if is_optional:
                    self._record_reuse(call)
                return None
            waiter = self._create_waiter(call, loop)
            heapq.heappush(
                self._reused_outcomes if is_optional else self._recorded_outcomes,
                (entry.end_order, next(self._tie_breakers), waiter),
            )
            return waiter

    def queue_new_outcome(self, call: Call) -> Waiter | None:
        """Queue a call whose outcome has just been stored, so that coroutines see the same order as on a replay."""
        with self._lock:
            self.operator_allowed_calls.discard(call)
            loop = None if self.is_stopped else self._own_loop()
            if loop is None or self._is_only_runnable(loop):
                return None
            waiter = self._create_waiter(call, loop)
            self._new_outcomes.append(waiter)
            return waiter

    def hold(self, call: Call) -> Waiter | None:
        """Hold back a call without a stored outcome until the replay ends, or the call matches an entry after all."""
        if not self._step_log.requires_full_replay:
            return None
        with self._lock:
            # The task paused at this call once, and an operator allowed the call to run. That permission still applies.
            if (
                call.entry is not None
                and call.entry.first_record.resolution is not None
                and not self._step_log.is_dry_run
            ):
                call.resolution = call.entry.first_record.resolution
                self.operator_allowed_calls.add(call)
                return None
            if not self.must_hold_new_calls:
                return None
            call.site = call.site or current_site()
            waiter = self._held_new_calls[call] = self._create_waiter(call, self._own_loop())
            return waiter

    def queue_until_blocked(self, call: Call) -> Waiter | None:
        """Make a call wait until the rest of the task function has nothing left to do.

        The wait ends when no other coroutine of the task can run and no outcome is left to deliver. The code that
        watches a task's sleeps and waits uses this before it ends one of them or suspends the task.
        """
        with self._lock:
            loop = None if self.is_stopped else self._own_loop()
            if loop is None or self._is_only_runnable(loop):
                return None
            waiter = self._create_waiter(call, loop)
            self._idle_waiters.append(waiter)
            return waiter

    def park(self, call: Call) -> Waiter | None:
        """Make a call wait until it is cancelled, or ``unpark`` resumes it."""
        with self._lock:
            if self.is_stopped:
                return None
            self.parked.append(waiter := self._create_waiter(call, self._own_loop()))
            return waiter

    def unpark(self, waiter: Waiter) -> None:
        with self._lock:
            self._resume(waiter)

    def when_blocked(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` once none of the function's coroutines is ready to run. Call this on their loop."""
        with self._lock:
            if not self.is_stopped and (loop := self._own_loop()) is not None:
                loop.when_blocked(callback)

    def withdraw(self, waiter: Waiter) -> None:
        """Remove a waiting call that was cancelled, and let the next waiting call continue."""
        with self._lock:
            if waiter.is_waiting:
                is_stalled_call = waiter.call in self._held_new_calls and self._stalled_since_ms is not None
                if is_stalled_call and len(self._cancelled_held_calls) < HELD_CALLS_MAX:
                    self._cancelled_held_calls.append(waiter.call)
                self._remove_waiter(waiter)
                self._schedule_resume()

    def abandon(self, call: Call) -> None:
        """Handle a call that has ended without an outcome. If other calls were waiting for it, they continue."""
        with self._lock:
            if call in self.operator_allowed_calls:
                self.operator_allowed_calls.remove(call)
                self._schedule_resume()

    def let_threads_catch_up(self) -> None:
        """Block a thread that is about to raise a replayed error until the other threads have replayed their steps.

        The error may cancel the remaining items of a ``pool.map``. In the original run, some of those items had already
        run their steps. A replay raises the error much sooner, so without this wait those steps would never be matched.
        """
        idle_polls, unmatched = 0, self.matcher.unmatched
        while unmatched and idle_polls < CATCH_UP_POLLS and not self.is_stopped:
            count_before = len(unmatched)
            # Nothing sets this event, so this is a sleep. Meanwhile, other threads remove entries from `unmatched`.
            Event().wait(CATCH_UP_POLL_S)
            idle_polls = idle_polls + 1 if len(unmatched) == count_before else 0

    def note_match(self) -> None:
        """Restart the timeout for a stalled replay after a call has matched, and let waiting calls proceed."""
        self._stalled_since_ms = None
        # Waiting coroutines are resumed by their event loop. If only threads are waiting, resume them from here once
        # the whole history has been matched.
        if self._waiting_coroutine_count:
            self._schedule_resume()
        elif self._held_new_calls and not self.matcher.unmatched and current_loop_library() is None:
            self._resume_next()

    @property
    def is_replaying(self) -> bool:
        """Whether a stored call or outcome has yet to be replayed. Verifying the code counts as a replay throughout."""
        return (
            self.is_verifying_code
            or bool(self.matcher.unmatched)
            or _first_waiting(self._recorded_outcomes) is not None
        )

    @property
    def has_undelivered_outcomes(self) -> bool:
        """Whether a call is waiting for an outcome that an earlier run stored. Reading this needs no lock."""
        return any(waiter.is_waiting for _order, _number, waiter in self._recorded_outcomes.copy())

    @property
    def is_at_rest(self) -> bool:
        """Whether no waiting call can continue until the function makes another call."""
        if self._find_due_outcome() or self._new_outcomes or self._list_ending_calls():
            return False
        may_start = bool(self._held_new_calls) and not self._step_log.is_rehearsal
        return bool(self.matcher.unmatched) or not (may_start or _first_waiting(self._reused_outcomes))

    @property
    def must_hold_new_calls(self) -> bool:
        """Whether a call without a stored outcome must wait, so that changed code cannot repeat a step.

        A durable task's new call waits in four cases: the replay is in progress, a failed attempt has results that the
        call might reuse, earlier calls are still waiting, or this is a dry run.
        """
        log = self._step_log
        return log.requires_full_replay and bool(
            self.is_replaying or self.matcher.has_unused_entries or self._held_new_calls or log.is_dry_run
        )

    def can_deliver_now(self) -> bool:
        """Return whether the caller can receive a new outcome immediately, without waiting for its turn.

        The caller must wait if another coroutine could run first, or while an operator-allowed call is running.
        """
        with self._lock:
            loop = self._own_loop()
            return not self.operator_allowed_calls and (loop is None or self._is_only_runnable(loop))

    @property
    def has_waiting_calls(self) -> bool:
        """Whether a call is waiting to start or to receive its outcome, which prevents suspension."""
        # The replay waits for an allowed call however long it takes, so the calls that wait for the replay must not
        # prevent suspension.
        if self.operator_allowed_calls:
            return bool(self._new_outcomes)
        return bool(
            self._held_new_calls
            or self._new_outcomes
            or _first_waiting(self._recorded_outcomes)
            or _first_waiting(self._reused_outcomes)
        )

    @property
    def held_calls(self) -> list[Call]:
        """The calls that match no history entry and could not start. An operator can resolve a pause with them."""
        return [call for call in (*self._cancelled_held_calls, *self._held_new_calls) if call.entry is None]

    def stop(self) -> None:
        """Mark this call of the task function as over, and wake its waiting calls. Any thread may call this."""
        with self._lock:
            self.is_stopped = True
            loop = self._loop
            # Coroutines must be woken from their own loop, unless that loop has closed.
            is_passed_to_loop = loop is not None and not loop.is_current() and self._post(self._wake_all)
            if not is_passed_to_loop:
                self._wake_all()

    def _wake_all(self) -> None:
        """Wake every waiting call, except coroutines if this runs outside their event loop."""
        with self._lock:
            is_on_loop = self._loop is not None and self._loop.is_current()
            waiters_with_stored_outcomes = [
                waiter for _order, _number, waiter in (*self._recorded_outcomes, *self._reused_outcomes)
            ]
            for waiter in (
                *waiters_with_stored_outcomes,
                *self._new_outcomes,
                *self._held_new_calls.values(),
                *self._idle_waiters,
                *self.parked,
            ):
                # `waiter.task` is None for a caller that polls, such as a thread. Any thread can wake such a caller.
                if waiter.is_waiting and (is_on_loop or waiter.task is None):
                    self._resume(waiter)
            self._new_outcomes.clear()
            if self._loop is not None and is_on_loop:
                # This only releases what the sequencer has set up on the event loop, such as its timer.
                self._loop.close()

    # ---- Waiting -------------------------------------------------------------------------------------

    def wait(self, waiter: Waiter) -> None:
        """Block the calling thread until the waiter is resumed, the sequencer stops or the task is cancelled."""
        frozen_polls, progress = 0, None
        while self._poll(waiter, frozen_polls):
            previous_progress, progress = (
                progress,
                (self._step_log.now_ms, len(self.matcher.unmatched), len(self.operator_allowed_calls)),
            )
            frozen_polls = frozen_polls + 1 if progress == previous_progress else 0
            waiter.event.wait(POLL_S)

    async def wait_on_loop(self, waiter: Waiter) -> None:
        """Block the calling coroutine until the waiter is resumed.

        A call that was already cancelled must still wait for its turn to raise the cancellation, so its wait is
        shielded.
        """
        if waiter.task is not None:
            await (shielded(waiter.event) if waiter.is_cancelled else waiter.event.wait())
            return
        # The caller is on another event loop than the sequencer, which cannot wake it, so it polls.
        while self._poll(waiter, 0):
            await sys.modules[current_loop_library() or "asyncio"].sleep(POLL_S)

    def _poll(self, waiter: Waiter, frozen_polls: int) -> bool:
        """Resume the calls that are due, and return whether the caller must keep waiting for ``waiter``.

        A waiting thread calls this repeatedly, because no event loop wakes it. If coroutines are waiting too, their
        event loop resumes the calls, so this method only checks ``waiter``.

        In a test, the virtual clock may stand still, and a stalled replay would never time out. ``frozen_polls`` is the
        number of polls without any change, and is converted into elapsed time to prevent that.
        """
        with self._lock:
            while waiter.is_waiting and not self._waiting_coroutine_count and not self.is_stopped:
                assumed_wait_ms = frozen_polls * self._step_log.stall_timeout_ms // FROZEN_POLLS
                if not self._resume_next(assumed_wait_ms):
                    break
            return waiter.is_waiting and not self.is_stopped and not self._step_log.context.cancelled

    # ---- Waiters and the loop ------------------------------------------------------------------------

    def _own_loop(self) -> Loop | None:
        """Return the caller's event loop if this sequencer can order calls on it, and otherwise None.

        The sequencer uses one loop at a time. It switches to the caller's loop only if no call is waiting on the
        previous loop. The result is also None for a plain thread.
        """
        loop = self._loop
        if loop is not None and loop.is_current():
            return loop
        if self._waiting_coroutine_count or current_loop_library() is None:
            return None
        # A callback that was scheduled on the previous loop does not count for the new loop.
        self._is_resume_scheduled = False
        self._loop = open_loop(self._step_log.context)
        return self._loop

    def _is_only_runnable(self, loop: Loop) -> bool:
        """Return whether no other coroutine of the task is waiting here or is ready to run, so order cannot matter."""
        return not self._waiting_coroutine_count and loop.is_alone()

    def _create_waiter(self, call: Call, loop: Loop | None) -> Waiter:
        """Create the waiter for a call. The event loop ``loop`` wakes the caller, or the caller polls if it is None."""
        if loop is None:
            waiter = Waiter(call, Event(), None)
        else:
            waiter = Waiter(call, loop.create_event(), current_loop_task())
            self._waiting_coroutine_count += 1
        self._schedule_resume()
        return waiter

    def _remove_waiter(self, waiter: Waiter) -> None:
        waiter.is_waiting = False
        if waiter.task is not None:
            self._waiting_coroutine_count -= 1
        self._held_new_calls.pop(waiter.call, None)
        self._stalled_since_ms = None

    def _resume(self, waiter: Waiter) -> None:
        self._remove_waiter(waiter)
        waiter.event.set()

    def _schedule_resume(self) -> None:
        """Ask the event loop to resume the next waiting call as soon as none of the task's coroutines can run.

        Nothing happens if that is already scheduled or no coroutine is waiting. Another thread forwards the request to
        the loop.
        """
        with self._lock:
            if self._is_resume_scheduled or not self._waiting_coroutine_count or self._loop is None or self.is_stopped:
                return
            if self._loop.is_current():
                self._is_resume_scheduled = True
                self._loop.when_blocked(self._on_blocked)
            else:
                self._post(self._schedule_resume)

    def _post(self, callback: Any) -> bool:
        """Schedule a call on the loop from another thread, and return False if the loop has closed."""
        assert self._loop is not None
        try:
            self._loop.post(callback)
        except RuntimeError:
            return False
        return True

    def _on_blocked(self) -> None:
        with self._lock:
            self._is_resume_scheduled = False
            if not self.is_stopped and self._resume_next():
                self._schedule_resume()

    # ---- Decisions -----------------------------------------------------------------------------------

    def _resume_next(self, waited_ms: int = 0) -> bool:
        """Resume the next waiting call in the order that this module lists, and return whether anything changed.

        Call this only when none of the function's coroutines is ready to run. A durable task reaches items 3 and 4 only
        after it has made every call in its history. Until then, it tries to match a held call to the missing one, or
        waits for the missing one. ``waited_ms`` is the time that a polling thread has already waited.
        """
        matcher, requires_full_replay = self.matcher, self._step_log.requires_full_replay
        if self.is_verifying_code and not matcher.unmatched:  # The code has made all the calls of the failed attempt.
            self._end_verification()
            return False
        if (waiter := self._find_due_outcome()) is not None:
            return self._deliver_recorded(waiter)
        while self._new_outcomes:
            new = self._new_outcomes.popleft()
            if new.is_waiting:
                self._resume(new)
                return True
        if ending := self._list_ending_calls():
            for waiter in ending:
                self._resume(waiter)
            return True
        is_recorded_call_missing = requires_full_replay and bool(matcher.unmatched)
        # A call that an operator has allowed may take any time, so the replay is not stalled while one is running.
        if is_recorded_call_missing and not self.operator_allowed_calls:
            return self._match_held() or self._handle_stall(_first_waiting(self._recorded_outcomes), waited_ms)
        if not is_recorded_call_missing:
            if (waiter := _first_waiting(self._reused_outcomes)) is not None:
                return self._deliver_recorded(waiter)
            if self._held_new_calls:
                # A held call may still turn out to reuse a failed attempt's result. Otherwise all of them start.
                return (matcher.has_unused_entries and self._match_held(is_stalled=True)) or self._start_held_calls()
        idle, self._idle_waiters = [waiter for waiter in self._idle_waiters if waiter.is_waiting], []
        for waiter in idle:
            self._resume(waiter)
        return bool(idle)

    def _find_due_outcome(self) -> Waiter | None:
        """Return the first call with a stored outcome, if every call whose outcome came earlier has been made."""
        waiter = _first_waiting(self._recorded_outcomes)
        if waiter is None or not self._step_log.requires_full_replay:
            return waiter
        order, _tie_breaker, _waiter = self._recorded_outcomes[0]
        return waiter if order < self.matcher.first_uncalled_order else None

    def _list_ending_calls(self) -> list[Waiter]:
        """Return the held calls that an earlier run has cancelled, once the replay has reached that point."""
        order = self._step_log.history.cancelled_order
        if order is None or not self.matcher.has_reached(order):
            return []
        return [waiter for call, waiter in self._held_new_calls.items() if call.awaits_ending]

    def _deliver_recorded(self, waiter: Waiter) -> bool:
        """Let a call receive the outcome that an earlier run stored, and return whether anything changed.

        If a timeout cancelled the call in that run, it is made to fire now. The call continues without
        a cancellation if the timeout was removed, or if no cancellation arrives in time.
        """
        entry = waiter.call.entry
        assert entry is not None
        if entry.step.kind is Kind.CUT and not waiter.is_cancelled:
            if waiter.expiry is None:
                waiter.expiry = expire_timeout(waiter.task, self._step_log.context, entry.step, self._step_log.ended_s)
                # The fired timeout should now cancel the call. In case it does not, `_has_waited` is called for its
                # side effect, which is to set a timer for checking again.
                if waiter.expiry is Expiry.EXPIRED:
                    self._has_waited(self._step_log.stall_timeout_ms)
                    return True
            # If the source of the cancellation is unknown, also allow as much time as the call originally ran.
            limit_ms = self._step_log.stall_timeout_ms + (entry.step.ms if waiter.expiry is Expiry.UNKNOWN else 0)
            if waiter.expiry is not Expiry.REMOVED and not self._has_waited(limit_ms):
                return False
        elif self.matcher.is_optional(entry):
            self._record_reuse(waiter.call)
        self._resume(waiter)
        return True

    def _record_reuse(self, call: Call) -> None:
        """Have the next record list a result that a call reuses from a failed attempt.

        Such a call writes no record of its own, but later replays must deliver the result at the same point.
        """
        if not self.is_verifying_code and call.entry is not None and call.entry.failed_attempt is not None:
            self._step_log.note_end_in_next_record(call.key)

    def _match_held(self, *, is_stalled: bool = False) -> bool:
        """Try to resume a held call, and return whether one was resumed.

        An operator's decision about the mismatch (a resolution) applies first. Otherwise, a call may match an entry
        that was recorded at the same place in the code with other arguments.
        """
        call = self.matcher.apply_resolution(self._held_new_calls, is_stalled=is_stalled)
        call = call or next((call for call in self._held_new_calls if self.matcher.match_same_place(call)), None)
        if call is None:
            return False
        if call.resolution is not None:
            # A dry run cannot execute the call that the operator has allowed.
            if self._step_log.is_dry_run:
                self.stop()
                return False
            self.operator_allowed_calls.add(call)
        self._resume(self._held_new_calls[call])
        return True

    def _handle_stall(self, waiter: Waiter | None, waited_ms: int) -> bool:
        """Handle a replay in which the function has not made the next call in its history. Return whether a waiting
        call was resumed.

        ``waiter`` is the first call whose stored outcome is waiting for that missing call, if any. ``waited_ms`` is the
        time that a polling thread has already waited.

        The function may only be slow, so nothing happens until the stall timeout. After that, the code has probably
        changed, and the stored order is no longer enforced. The first possible action in this list is taken:

        1. Match a new call to the missing call, if the two differ only in the step that preceded them.
        2. Continue without the missing call, if it is unfinished and the function has made no new call in its place.
        3. Deliver a stored outcome early, either to ``waiter`` or to a call that reuses a failed attempt's result.
        4. Continue without the missing call, if it only read the clock.
        5. After twice the timeout, pause the task, because its code no longer matches its history.

        An idle try of a paused task waits less if other tasks need its slot (``IdleTries``). It skips the wait for
        the last action, but never takes the others sooner than an ordinary replay would. The waits also end before
        the attempt's ``timeout``, which would use up the task's attempts and start its compensations.

        If a fallback worker can take the task, an idle replay ends just as early. So does one whose code has evidently
        dropped the missing call, although one of these actions might have helped.
        """
        reusing_waiter = _first_waiting(self._reused_outcomes)
        if waiter is None and reusing_waiter is None and not self._held_new_calls:
            return False  # Nothing is waiting, so the function may take as long as it needs.
        stall_timeout_ms = self._step_log.stall_timeout_ms
        should_hand_over = self._should_hand_over()
        if should_hand_over and self._is_call_dropped():
            self._diverge()
            return False
        if should_hand_over or self._must_release_slot():
            can_continue = waiter or reusing_waiter or self.matcher.find_same_call(self._held_new_calls)
            stall_timeout_ms = PATIENCE_MS if can_continue or not self._has_new_call() else 0
        relax_after_ms, pause_after_ms = stall_timeout_ms, 2 * stall_timeout_ms
        if (available_ms := self._available_stall_ms()) is not None:
            if relax_after_ms > available_ms:
                relax_after_ms = min(max(PATIENCE_MS, available_ms // 2), available_ms)
            pause_after_ms = min(pause_after_ms, available_ms)
        if self._step_log.history.assigned_calls and any(call.is_in_thread for call in self._held_new_calls):
            if not self._has_waited(min(PATIENCE_MS, relax_after_ms), waited_ms):
                return False
            if self._match_held(is_stalled=True):
                return True
        if not self._is_order_relaxed and not self._has_waited(relax_after_ms, waited_ms):
            return False
        call = self.matcher.match_same_call(self._held_new_calls)
        if call is not None:
            self._is_order_relaxed = True
            self._resume(self._held_new_calls[call])
            return True
        next_order = math.inf if waiter is None else self._recorded_outcomes[0][0]
        if not self._has_new_call() and (keys := self.matcher.abandon_unfinished(next_order)):
            self._step_log.record_abandoned(keys)
            self._stalled_since_ms = None
            return True
        if (waiter := waiter or reusing_waiter) is not None:
            self._is_order_relaxed = True
            return self._deliver_recorded(waiter)
        # A held reading may be the missing one, and must not receive another time.
        if all(call.name != READING_NAME for call in self._held_new_calls) and self.matcher.waive_readings():
            self._is_order_relaxed = True
            return True
        if self._has_waited(pause_after_ms, waited_ms):
            self._diverge()
        return False

    def _diverge(self) -> None:
        self._step_log.diverge(Cause.BLOCKED, next(iter(self.matcher.unmatched.values())), self.matcher.rejection)

    def _has_new_call(self) -> bool:
        return any(map(self.matcher.is_new, (*self._cancelled_held_calls, *self._held_new_calls)))

    def _available_stall_ms(self) -> int | None:
        """Return how long the current stall may last in total, or None if the attempt's ``timeout`` does not limit it.

        A stall that begins late in the attempt is too brief to indicate changed code. It is cut short only if an
        earlier stall has already relaxed the order.
        """
        log = self._step_log
        pause_by_ms, timeout_ms = log.pause_by_ms, log.context.timeout_ms
        if pause_by_ms is None or timeout_ms is None:
            return None
        available_ms = pause_by_ms - (log.now_ms if self._stalled_since_ms is None else self._stalled_since_ms)
        is_conclusive = self._is_order_relaxed or available_ms >= min(PATIENCE_MS, timeout_ms // 2)
        return available_ms if is_conclusive else None

    def _must_release_slot(self) -> bool:
        """Return whether this is an idle try of a paused task, which must make way for queued tasks."""
        log, channel, since_ms = self._step_log, self._step_log.context.channel, self._stalled_since_ms
        if not log.was_paused or channel is None or not channel.has_backlog():
            return False
        if since_ms is None or log.now_ms - since_ms < BACKLOG_POLL_MS:
            return False
        return self._is_idle() and not channel.allow_idle_try(log.context, log.now_ms - since_ms)

    def _should_hand_over(self) -> bool:
        """Return whether a fallback worker can take the task, and the replay has been idle for long enough.

        The short wait is for a thread that has not called a step yet. A deploy can leave thousands of tasks to hand
        over, so the wait is skipped if tasks need the slot, unless the caller is a thread that the function started.
        """
        log, channel, since_ms = self._step_log, self._step_log.context.channel, self._stalled_since_ms
        if not log.can_hand_over or channel is None:
            return False
        has_waited = since_ms is not None and log.now_ms - since_ms >= BACKLOG_POLL_MS
        is_hurried = channel.has_backlog() and (self._waiting_coroutine_count > 0 or is_handler_thread())
        return (has_waited or is_hurried) and self._is_idle()

    def _is_call_dropped(self) -> bool:
        """Return whether only changed code can explain why the oldest missing call has not been made.

        Unchanged code can omit an unfinished call or a reading of the clock. It can also make calls to one step in
        another order, or grant a lock to another branch.
        """
        missing = next(iter(self.matcher.unmatched.values()))
        name = missing.step.name
        if missing.is_unfinished or missing.step.kind is Kind.CUT or name == READING_NAME:
            return False
        return all(waiter.call.name != name for waiter in self._list_waiters()) and self._is_idle(allows_locks=False)

    def _list_waiters(self) -> list[Waiter]:
        queued = [waiter for *_order, waiter in (*self._recorded_outcomes, *self._reused_outcomes)]
        return [waiter for waiter in (*queued, *self._held_new_calls.values()) if waiter.is_waiting]

    def _is_idle(self, *, allows_locks: bool = True) -> bool:
        """Return whether no known coroutine or thread of the function can continue by itself."""
        log, waiters = self._step_log, self._list_waiters()
        if log.waits.has_busy_thread({threading.current_thread(), *[waiter.thread for waiter in waiters]}):
            return False
        tasks = {waiter.task for waiter in waiters} - {None}
        return not tasks or are_all_blocked(log.context, tasks, allows_locks=allows_locks)

    def _has_waited(self, limit_ms: int, waited_ms: int = 0) -> bool:
        """Start the stall timer if it is not running, and return whether it has been running for ``limit_ms``.

        The timer measures how long the replay has made no progress. If the limit has not been reached, the event loop
        is also asked to check again at the limit. ``waited_ms`` is a lower bound on the elapsed time. It is needed in
        tests, whose virtual clock may stand still.
        """
        now_ms = self._step_log.now_ms
        if self._stalled_since_ms is None:
            self._stalled_since_ms = now_ms
        left_ms = limit_ms - max(waited_ms, now_ms - self._stalled_since_ms)
        if left_ms > 0 and self._loop is not None and self._waiting_coroutine_count:
            # The extra millisecond keeps the timer from firing just too early. Only coroutines need the timer, because
            # waiting threads call this method repeatedly.
            delay_ms = min(left_ms, BACKLOG_POLL_MS) if self._step_log.was_paused else left_ms
            if self._step_log.can_hand_over:
                delay_ms = min(left_ms, HANDOVER_POLL_MS)
            self._loop.set_timer((delay_ms + 1) / 1000, self._schedule_resume)
        return left_ms <= 0

    def _start_held_calls(self) -> bool:
        """Start the new calls that were held back during the replay, and return whether they were started.

        A failed attempt may have left a result that no call has reused. If a new call resembles the step behind that
        result, it may be the same step in changed code. The task then pauses, so that the step's side effect is not
        repeated.
        """
        if self.matcher.has_unused_entries:
            for call in self._held_new_calls:
                entry = self.matcher.find_resembled(call)
                if entry is not None:
                    self._step_log.diverge(Cause.RESEMBLES, entry, self.matcher.rejection)
                    return False
        if self._step_log.is_rehearsal:
            if self._step_log.is_async:
                return False  # The rehearsal ends once all of its coroutines are blocked (`supervisor.py`).
        elif self._step_log.is_dry_run:
            self.stop()
            return False
        for waiter in list(self._held_new_calls.values()):
            self._resume(waiter)
        return True

    def _end_verification(self) -> None:
        """Stop a task function that has passed the check of its code.

        Before a retry, the function can be replayed against the history of a failed attempt, only to check that it
        still makes the same calls. Once it has made them all, it must not continue. ``on_stop`` cancels its coroutines,
        which is possible only from their own event loop.
        """
        self.stop()
        if self.on_stop is not None and self._loop is not None and self._loop.is_current():
            self.on_stop()


def _first_waiting(heap: _Heap) -> Waiter | None:
    """Return the first call in the heap that is still waiting, or None. Calls that no longer wait are removed."""
    while heap:
        _order, _tie_breaker, waiter = heap[0]
        if waiter.is_waiting:
            return waiter
        heapq.heappop(heap)
    return None
