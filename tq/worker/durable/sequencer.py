"""Decides when each durable call of a task function may continue.

A call that cannot continue immediately takes a ``Ticket``. Whenever the function is blocked, the sequencer serves the
first of these that has one:

1. recorded outcomes, in recorded order;
2. new outcomes, in the order in which they were recorded;
3. spare outcomes of a failed attempt, earliest first;
4. held calls, which start together;
5. callers that only wait for the function to be blocked.

Invariants:

- On an event loop, one outcome is delivered at a time, and the function runs until it blocks before the next. The
  function therefore sees the same sequence of events on every run. Threads receive their outcomes immediately.
- Under the durable rules, no held call starts while an entry is unmatched, unless an operator has released it.
- While a ticket waits for an entry that has not been called, a timer is running. The order then yields, or the run
  diverges, so changed code cannot hang.

All state is guarded by the step log's lock.
"""

from __future__ import annotations

import heapq
import sys
import threading
from collections import deque
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from tq.model.divergence import Cause
from tq.model.step_record import Kind
from tq.util.event_loop import current_loop_library, current_loop_task
from tq.worker.durable.expiry import Expiry, expire_timeout
from tq.worker.durable.loops import Loop, open_loop, shielded
from tq.worker.durable.matching import Call, Matcher

if TYPE_CHECKING:
    from tq.worker.durable.step_log import StepLog

POLL_S: Final = 0.02  # How often a held thread checks the timers.
CATCH_UP_POLL_S: Final = 0.005
CATCH_UP_POLLS: Final = 40  # The number of polls without a match after which a thread raises its error.
FROZEN_POLLS: Final = 5  # If the clock is virtual and stands still, this many polls count as one period of patience.


class Ticket:
    """One call's wait for its turn.

    Attributes:
        event: Set when the ticket is served. It belongs to the sequencer's loop if ``task`` is set.
        task: The waiting trio or asyncio task, or None if the caller is not on the sequencer's loop and polls.
        is_open: Whether the ticket has been neither served nor withdrawn.
        is_cancelled: Whether the branch was cancelled, and waits for its turn to raise the cancellation.
        expiry: For a recorded cancellation, the result of expiring its timeout.
    """

    __slots__ = ("call", "event", "expiry", "is_cancelled", "is_open", "task")

    def __init__(self, call: Call, event: Any, task: Any) -> None:
        self.call = call
        self.event = event
        self.task = task
        self.is_open = True
        self.is_cancelled = False
        self.expiry: Expiry | None = None


_Heap = list[tuple[float, int, Ticket]]


class Sequencer:
    """Makes a durable task's concurrent calls wait for their turn, so that every replay sees their outcomes in one
    order.

    A waiting call holds a ``Ticket``, and continues when that ticket is *served*. One sequencer lasts for one *pass*,
    which is one call of the task function.

    Attributes:
        is_check: Whether this pass only checks that the code matches a failed attempt.
        is_stopped: Whether the pass is over.
        on_stop: Called when the sequencer itself ends a check.
        released: The calls that an operator has let run as new, and that are in progress.
    """

    def __init__(self, step_log: StepLog, matcher: Matcher, *, is_check: bool = False) -> None:
        self.matcher = matcher
        self.is_check = is_check
        self.is_stopped = False
        self.on_stop: Any = None
        self.released: set[Call] = set()
        self._log = step_log
        self._lock = step_log.writer.lock
        self._loop: Loop | None = None
        self._recorded: _Heap = []
        self._new: deque[Ticket] = deque()
        self._spare: _Heap = []
        self._held: dict[Call, Ticket] = {}
        self._idle: list[Ticket] = []
        self._numbers = count()
        self._loop_tickets = 0
        self._is_armed = False
        self._stalled_since_ms: int | None = None
        self._has_yielded = False

    # ---- Taking tickets. Each method returns None if the call may continue immediately. ----------------

    def await_recorded(self, call: Call) -> Ticket | None:
        """Return a ticket to wait on until the call's recorded outcome is due, or None if it can be delivered now.

        Outcomes are replayed in their recorded order. No ticket is needed in a thread, or if the outcome is next in
        that order and no other branch could run first. A recorded cancellation (``CUT``) on an event loop always waits.
        *Spare* outcomes, which are left over from a failed attempt, queue behind the others.
        """
        entry = call.entry
        assert entry is not None
        assert entry.order is not None
        with self._lock:
            is_spare = self.matcher.is_spare(entry)
            # The outcome is due if every call with an earlier outcome has been made. A plain task does not enforce
            # that.
            is_due = not self._log.is_strict or (not is_spare and entry.order < self.matcher.first_uncalled_order)
            loop = self._own_loop()
            if loop is None or (is_due and entry.step.kind is not Kind.CUT and self._is_unopposed(loop)):
                if is_spare:
                    self._list_reuse(call)
                return None
            ticket = self._issue(call, loop)
            heapq.heappush(self._spare if is_spare else self._recorded, (entry.order, next(self._numbers), ticket))
            return ticket

    def await_new(self, call: Call) -> Ticket | None:
        """Return a ticket to wait on before a newly recorded outcome is delivered, or None if no wait is needed.

        Concurrent branches receive outcomes one at a time and in recorded order, as they will on a replay.
        """
        with self._lock:
            self.released.discard(call)
            loop = None if self.is_stopped else self._own_loop()
            if loop is None or self._is_unopposed(loop):
                return None
            ticket = self._issue(call, loop)
            self._new.append(ticket)
            return ticket

    def hold(self, call: Call) -> Ticket | None:
        """Return a ticket that delays a call without a recorded outcome, or None if the call may start now.

        A durable task starts no new work until it has replayed its history, so that changed code cannot repeat a step.
        The wait also ends if the call is matched to an entry after all. A call that an operator has allowed to run as
        new is not delayed.
        """
        if not self._log.is_strict:
            return None
        with self._lock:
            # An earlier run started this call with an operator's permission, which still applies.
            if call.entry is not None and call.entry.first.resolution is not None and not self._log.is_dry_run:
                call.resolution = call.entry.first.resolution
                self.released.add(call)
                return None
            if not self.is_holding:
                return None
            ticket = self._held[call] = self._issue(call, self._own_loop())
            return ticket

    def await_blocked(self, call: Call) -> Ticket | None:
        """Return a ticket that is served once no other branch can run and no outcome is left to deliver.

        Return None if that is already the case, or if the caller is not on the function's event loop.
        """
        with self._lock:
            loop = None if self.is_stopped else self._own_loop()
            if loop is None or self._is_unopposed(loop):
                return None
            ticket = self._issue(call, loop)
            self._idle.append(ticket)
            return ticket

    def withdraw(self, ticket: Ticket) -> None:
        """Give up a ticket, because its branch was cancelled."""
        with self._lock:
            if ticket.is_open:
                self._close(ticket)
                self._arm()

    def abandon(self, call: Call) -> None:
        """Stop waiting for a call that has ended without an outcome.

        While a call that an operator has allowed to run as new is in progress, the task's other calls wait for it. This
        method lets them continue. For any other call, it does nothing.
        """
        with self._lock:
            if call in self.released:
                self.released.remove(call)
                self._arm()

    def let_threads_catch_up(self) -> None:
        """Block a thread that is about to raise a replayed error until the task's other threads have replayed their
        steps.

        The error may cancel the remaining items of a ``pool.map``. In the original run, some of those items had already
        run their steps. A replay raises the error much sooner, so without this wait those steps would never be matched.
        The wait ends early if no step is matched for ``CATCH_UP_POLLS`` polls in a row.
        """
        idle_polls, unmatched = 0, self.matcher.unmatched
        while unmatched and idle_polls < CATCH_UP_POLLS and not self.is_stopped:
            count_before = len(unmatched)
            threading.Event().wait(CATCH_UP_POLL_S)
            idle_polls = idle_polls + 1 if len(unmatched) == count_before else 0

    def note_match(self) -> None:
        """Handle a call that has matched a history entry: reset the stall timer, and let waiting calls proceed."""
        self._stalled_since_ms = None
        # Waiting coroutines are resumed by their event loop. If only threads are waiting, resume them from here once
        # the whole history has been matched.
        if self._loop_tickets:
            self._arm()
        elif self._held and not self.matcher.unmatched and current_loop_library() is None:
            self._advance()

    @property
    def is_replaying(self) -> bool:
        """Whether recorded outcomes remain to be matched or delivered."""
        return self.is_check or bool(self.matcher.unmatched) or _peek(self._recorded) is not None

    @property
    def is_holding(self) -> bool:
        """Whether new work must wait, because the history has not been fully replayed or this is a dry run."""
        log = self._log
        return log.is_strict and bool(self.is_replaying or self.matcher.unused_spare or self._held or log.is_dry_run)

    def is_unopposed(self) -> bool:
        """Return whether the caller can receive a new outcome immediately, because nothing else has to go first."""
        with self._lock:
            loop = self._own_loop()
            return not self.released and (loop is None or self._is_unopposed(loop))

    @property
    def has_waiting_calls(self) -> bool:
        """Whether a call is held, or an outcome has not been delivered."""
        if self.released:  # The other calls wait for these, however long they take.
            return bool(self._new)
        return bool(self._held or self._new or _peek(self._recorded) or _peek(self._spare))

    @property
    def held_calls(self) -> list[Call]:
        """The held calls that have no entry, in the order in which they were made."""
        return [call for call in self._held if call.entry is None]

    def stop(self) -> None:
        """End the pass, and wake all waiting calls."""
        with self._lock:
            self.is_stopped = True
            loop = self._loop
            if loop is None or loop.is_current() or not self._post(self._wake_all):
                self._wake_all()

    def _wake_all(self) -> None:
        """Wake every waiting call after the pass has stopped. Coroutines can only be woken from their own loop."""
        with self._lock:
            is_on_loop = self._loop is not None and self._loop.is_current()
            heaps = [ticket for _order, _number, ticket in (*self._recorded, *self._spare)]
            for ticket in (*heaps, *self._new, *self._held.values(), *self._idle):
                if ticket.is_open and (is_on_loop or ticket.task is None):
                    self._serve(ticket)
            self._new.clear()
            if self._loop is not None and is_on_loop:
                self._loop.close()

    # ---- Waiting -------------------------------------------------------------------------------------

    def wait(self, ticket: Ticket) -> None:
        """Block the calling thread until the ticket is served, the pass stops or the task is cancelled.

        ``polls`` counts consecutive polls in which neither the clock nor the replay advanced. It stands in for elapsed
        time when a test's virtual clock is standing still.
        """
        polls, state = 0, None
        while self._poll(ticket, polls):
            previous, state = state, (self._log.now_ms, len(self.matcher.unmatched), len(self.released))
            polls = polls + 1 if state == previous else 0
            ticket.event.wait(POLL_S)

    async def await_ticket(self, ticket: Ticket) -> None:
        """Wait on an event loop until the ticket is served."""
        if ticket.task is not None:
            await (shielded(ticket.event) if ticket.is_cancelled else ticket.event.wait())
            return
        while self._poll(ticket, 0):  # The function runs a second event loop.
            await sys.modules[current_loop_library() or "asyncio"].sleep(POLL_S)

    def _poll(self, ticket: Ticket, frozen_polls: int) -> bool:
        """Let waiting calls continue if it is their turn, and return whether the caller must keep waiting for
        ``ticket``.

        This is for callers that no event loop can wake, such as threads, which call it repeatedly. While coroutines are
        waiting too, their event loop decides whose turn it is, and this method only checks the ticket. ``frozen_polls``
        is the number of polls during which a test's virtual clock stood still. Those polls count as elapsed time.
        """
        with self._lock:
            while ticket.is_open and not self._loop_tickets and not self.is_stopped:
                if not self._advance(frozen_polls * self._log.patience_ms // FROZEN_POLLS):
                    break
            return ticket.is_open and not self.is_stopped and not self._log.context.cancelled

    # ---- Tickets and the loop ------------------------------------------------------------------------

    def _own_loop(self) -> Loop | None:
        """Return the caller's event loop if this sequencer can order calls on it, and otherwise None.

        The sequencer uses one loop at a time. It switches to the caller's loop only if no call is waiting on the
        previous loop. The result is also None for a plain thread.
        """
        loop = self._loop
        if loop is not None and loop.is_current():
            return loop
        if self._loop_tickets or current_loop_library() is None:
            return None
        self._is_armed = False
        self._loop = open_loop(self._log.context)
        return self._loop

    def _is_unopposed(self, loop: Loop) -> bool:
        """Return whether no ticket is waiting on the loop and no other branch is ready, so that order cannot matter."""
        return not self._loop_tickets and loop.is_alone()

    def _issue(self, call: Call, loop: Loop | None) -> Ticket:
        """Create a ticket for a call that waits on ``loop``, or that polls if ``loop`` is None."""
        if loop is None:
            ticket = Ticket(call, threading.Event(), None)
        else:
            ticket = Ticket(call, loop.create_event(), current_loop_task())
            self._loop_tickets += 1
        self._arm()
        return ticket

    def _close(self, ticket: Ticket) -> None:
        """Stop tracking a ticket that was served or withdrawn. This counts as progress, so the stall timer resets."""
        ticket.is_open = False
        self._loop_tickets -= ticket.task is not None
        self._held.pop(ticket.call, None)
        self._stalled_since_ms = None

    def _serve(self, ticket: Ticket) -> None:
        self._close(ticket)
        ticket.event.set()

    def _arm(self) -> None:
        """Arrange for the next ticket to be served as soon as none of the function's branches is ready to run."""
        with self._lock:
            if self._is_armed or not self._loop_tickets or self._loop is None or self.is_stopped:
                return
            if self._loop.is_current():
                self._is_armed = True
                self._loop.when_blocked(self._on_blocked)
            else:
                self._post(self._arm)

    def _post(self, callback: Any) -> bool:
        """Schedule a call on the loop from another thread, and return False if the loop has closed."""
        assert self._loop is not None
        try:
            self._loop.post(callback)
        except RuntimeError:
            return False
        return True

    def _on_blocked(self) -> None:
        """Serve the next ticket now that no branch can run, and repeat this when the function blocks again."""
        with self._lock:
            self._is_armed = False
            if not self.is_stopped and self._advance():
                self._arm()

    # ---- Decisions -----------------------------------------------------------------------------------

    def _advance(self, waited_ms: int = 0) -> bool:
        """Let the next waiting call continue, and return whether anything changed. No branch may be ready to run.

        Recorded outcomes go first, in recorded order, followed by new outcomes. While history entries are still
        unmatched, a durable task then tries looser matches or waits for the missing call. After that come the outcomes
        left over from a failed attempt (*spare*), the new calls that were held back during the replay, and the callers
        that only waited for the function to be idle.
        """
        matcher, is_strict = self.matcher, self._log.is_strict
        if self.is_check and not matcher.unmatched:
            self._end_check()
            return False
        ticket = _peek(self._recorded)
        if ticket is not None and (not is_strict or self._recorded[0][0] < matcher.first_uncalled_order):
            return self._deliver_recorded(ticket)
        while self._new:
            new = self._new.popleft()
            if new.is_open:
                self._serve(new)
                return True
        if is_strict and matcher.unmatched and not self.released:
            return self._match_held() or self._handle_stall(ticket, waited_ms)
        if not (is_strict and matcher.unmatched):
            if (ticket := _peek(self._spare)) is not None:
                return self._deliver_recorded(ticket)
            if self._held:
                return (bool(matcher.unused_spare) and self._match_held()) or self._release_held()
        idle, self._idle = [ticket for ticket in self._idle if ticket.is_open], []
        for ticket in idle:
            self._serve(ticket)
        return bool(idle)

    def _deliver_recorded(self, ticket: Ticket) -> bool:
        """Let a call receive its recorded outcome, and return whether anything changed.

        If an earlier run cancelled the call (``CUT``), the responsible timeout is made to expire now, so that the call
        is cancelled again. If no cancellation arrives in time, or the timeout no longer exists, the call continues
        without one.
        """
        entry = ticket.call.entry
        assert entry is not None
        if entry.step.kind is Kind.CUT and not ticket.is_cancelled:
            if ticket.expiry is None:
                ticket.expiry = expire_timeout(ticket.task, self._log.context, entry.step, self._log.ended_s)
                # Called only to start a timer, in case the expired timeout does not cancel the call.
                if ticket.expiry is Expiry.EXPIRED:
                    self._has_waited(self._log.patience_ms)
                    return True
            # If the source of the cancellation is unknown, also allow as much time as the call originally ran.
            limit_ms = self._log.patience_ms + (entry.step.ms if ticket.expiry is Expiry.UNKNOWN else 0)
            if ticket.expiry is not Expiry.REMOVED and not self._has_waited(limit_ms):
                return False
        elif self.matcher.is_spare(entry):
            self._list_reuse(ticket.call)
        self._serve(ticket)
        return True

    def _list_reuse(self, call: Call) -> None:
        """Note in the history when a result from a failed attempt is reused, so that replays keep that order."""
        if not self.is_check and call.entry is not None and call.entry.attempt is not None:
            self._log.list_end(call.key)

    def _match_held(self) -> bool:
        """Try to resume one call that matched no history entry exactly, and return whether one was resumed.

        An operator's decision applies first. Otherwise the call may match an entry that was recorded at the same place
        in the code with other arguments.
        """
        call = self.matcher.apply_resolution(self._held)
        call = call or next((call for call in self._held if self.matcher.match_same_place(call)), None)
        if call is None:
            return False
        if call.resolution is not None:
            if self._log.is_dry_run:  # What follows depends on the result of that call.
                self.stop()
                return False
            self.released.add(call)
        self._serve(self._held[call])
        return True

    def _handle_stall(self, ticket: Ticket | None, waited_ms: int) -> bool:
        """Handle a replay that is blocked without having made the next recorded call. Return whether a call was
        resumed.

        The function may only be slow, so nothing happens for ``patience_ms``. After that, the recorded order is no
        longer enforced, and ``_has_yielded`` remembers this. A waiting call may then match an equal recorded call that
        followed a different step. Failing that, a call receives its recorded outcome ahead of its turn: ``ticket``, or
        else one that reuses a failed attempt's result. If neither is possible within twice ``patience_ms``, the code no
        longer matches the history, and the task pauses.
        """
        spare = _peek(self._spare)
        if ticket is None and spare is None and not self._held:
            return False  # Nothing is waiting, so the function may take as long as it needs.
        patience_ms = self._log.patience_ms
        if not self._has_yielded and not self._has_waited(patience_ms, waited_ms):
            return False
        call = self.matcher.match_same_call(self._held)
        if call is not None:
            self._has_yielded = True
            self._serve(self._held[call])
            return True
        if (ticket := ticket or spare) is not None:
            self._has_yielded = True
            return self._deliver_recorded(ticket)
        if self._has_waited(2 * patience_ms, waited_ms):
            self._log.diverge(Cause.BLOCKED, next(iter(self.matcher.unmatched.values())))
        return False

    def _has_waited(self, limit_ms: int, waited_ms: int = 0) -> bool:
        """Return whether the replay has made no progress for ``limit_ms``. If not, set a timer to check again then.

        ``waited_ms`` is a lower bound on the elapsed time, for when a test's virtual clock is standing still.
        """
        now_ms = self._log.now_ms
        if self._stalled_since_ms is None:
            self._stalled_since_ms = now_ms
        left_ms = limit_ms - max(waited_ms, now_ms - self._stalled_since_ms)
        if left_ms > 0 and self._loop is not None and self._loop_tickets:
            self._loop.set_timer((left_ms + 1) / 1000, self._arm)
        return left_ms <= 0

    def _release_held(self) -> bool:
        """Start the new calls that were held back during the replay, and return whether they were started.

        The task pauses instead if one of them may repeat a failed attempt's work. A dry run ends here.
        """
        for call in self._held if self.matcher.unused_spare else ():
            entry = self.matcher.find_resembled(call)
            if entry is not None:
                self._log.diverge(Cause.RESEMBLES, entry)
                return False
        if self._log.is_dry_run:
            self.stop()
            return False
        for ticket in list(self._held.values()):
            self._serve(ticket)
        return True

    def _end_check(self) -> None:
        """End a replay that only checked the code against a failed attempt, and cancel its coroutine if it has one."""
        self.stop()
        if self.on_stop is not None and self._loop is not None and self._loop.is_current():
            self.on_stop()


def _peek(heap: _Heap) -> Ticket | None:
    """Return the first open ticket, and drop the closed ones before it."""
    while heap and not heap[0][2].is_open:
        heapq.heappop(heap)
    return heap[0][2] if heap else None
