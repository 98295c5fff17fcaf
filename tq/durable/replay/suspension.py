"""Tracks what a durable task is waiting for, and decides when to suspend it.

To suspend a task, its waits raise ``Stopped``. The worker then reports a WAIT outcome that lists what they were waiting
for. A task that has only been waiting for ``Channel.suspend_after_ms`` is always suspended. If all of its branches
(``branches.py``) are in durable waits, it is suspended earlier when:

- it is only sleeping, and will be for longer than that;
- waiting would use a noticeable part of the attempt's timeout, which restarts when the task resumes;
- it holds a concurrency slot that the tasks that it awaits may need; or
- other tasks are queued for its slot, and it has waited for longer than a replay would take.

A step that is waiting for named limits counts as a sleep of unknown length.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final, NamedTuple, Protocol

import attrs

from tq import limits
from tq.attempt.requests import LimitSet, Uses, limit_set
from tq.attempt.state import AttemptState, Channel
from tq.durable.history.rules import HistorySize
from tq.durable.history.values import RecordedValues
from tq.durable.history.writer import StepWriter
from tq.durable.replay.cancellations import has_loop_timeout
from tq.durable.replay.loops import AGENT_MODULES, find_busy_branch, is_handler_thread
from tq.durable.replay.warnings import warn_cannot_suspend, warn_interrupted_branch
from tq.model import cleanup_rows
from tq.model.child_ids import ChildOrigins
from tq.model.reports import WaitBody
from tq.model.step_record import peek_key
from tq.util.error_chain import find_cause_ids
from tq.util.event_loop import current_loop_task
from tq.verdicts import parts_of

OVERFLOW_RECHECK_MS: Final = 60_000  # How soon to resume a task that waits for more IDs than a WAIT outcome can list.
CANNOT_SUSPEND_WARNING_MS: Final = 60_000  # A wait that cannot be suspended is logged after this long.
TIMEOUT_SHARE_MAX: Final = 0.02  # The part of an attempt's timeout that waits may use.
REPLAY_MS_MIN: Final = 2  # With REPLAY_MS_PER_RECORD, a generous estimate of what a suspension costs.
REPLAY_MS_PER_RECORD: Final = 1
LIMIT_PATIENCE_MS: Final = 1_000  # A step keeps its slot if its limits may open this soon.
SHARED_SLOT_MS: Final = 50  # How much longer than a replay a task waits in a slot that its children may need.
IMMINENT_MS: Final = 200  # A wait that ends this soon keeps its slot, even if tasks are queued.


@attrs.frozen(eq=False)
class ActiveWait:
    """One wait that is in progress.

    Attributes:
        ids: Maps each awaited task or group to whether the function submitted it itself.
        until_ms: The log time at which the wait ends, or None.
        has_loop_timeout: Whether the wait started inside a trio or anyio timeout, such as ``trio.move_on_after``.
            The tracker finds other timeouts by itself.
        signals: The names of the awaited signals.
    """

    ids: dict[bytes, bool]
    until_ms: int | None
    has_loop_timeout: bool
    signals: frozenset[str] = frozenset()


class WaitFailure(NamedTuple):
    """An error that a wait raised because the awaited task did not complete.

    Attributes:
        record: The step record that reports the failure to the next run, or None if the history has the error.
        is_final: Whether the failure was deliberate, as with ``Fatal``. Otherwise the awaited task may still be
            retried, for example after it ran out of attempts.
    """

    error: BaseException
    record: bytes | None
    is_final: bool


class SuspendableRun(Protocol):
    """The members of ``StepLog`` that its ``WaitTracker`` uses."""

    context: AttemptState
    writer: StepWriter
    size: HistorySize
    values: RecordedValues | None
    is_closed: bool

    @property
    def now_ms(self) -> int: ...
    @property
    def log_ms(self) -> int: ...
    @property
    def may_wait(self) -> bool: ...
    @property
    def can_suspend(self) -> bool: ...
    @property
    def is_making_progress(self) -> bool: ...
    @property
    def is_stopping(self) -> bool: ...
    def check_open(self) -> None: ...
    def record_deferred_readings(self) -> None: ...
    def record_deferred_values(self) -> None: ...


class WaitTracker:
    """The sleeps and waits of one run of a durable task."""

    def __init__(self, step_log: SuspendableRun, lock: threading.RLock) -> None:
        # Once the task is suspended, the report for the broker of what should wake it. Otherwise None.
        self.suspension: WaitBody | None = None
        self.is_limited = False  # Whether the suspended task is also waiting for the limits of a step.
        # The tasks that the function submitted and is waiting for, or is about to wait for.
        self.children: set[bytes] = set()
        # The numbers of the signals that this run has received or is about to receive.
        self.claimed_signals: set[int] = set()
        # The waits on one event loop share a watcher, which polls the broker for them. These are the watchers, by
        # thread ID.
        self.watchers: dict[int, object] = {}
        # The requests that further submissions can still join (`operations/submits.py`).
        self.merged_submits: dict[object, Any] = {}
        self.child_origins = ChildOrigins()
        # Each prepared call whose latest wait has left its child running, with that child's handle (`joins.py`).
        self.left_children: dict[int, tuple[object, Any]] = {}
        self.failures: list[WaitFailure] = []  # The errors that waits have raised.
        self.earlier_failures: dict[bytes, WaitFailure] = {}  # Those of the run's earlier calls, by the wait's key.
        # An awaited task can fail without the task function receiving the error, because the wait was interrupted. For
        # each such wait, and for each active one, this holds a function that returns the step record of the failure, or
        # None if the awaited task is not known to have failed.
        self.undelivered: dict[bytes, Callable[[], bytes | None]] = {}
        self.last_active_ms = 0  # The monotonic time at which the function last did anything other than wait.
        # Whether to log the next step or wait as lost work, because the task function has already returned.
        self.reports_dropped_branch = False
        self.limit_lines = LimitLines(lock)  # The steps that are waiting for named limits.
        self._step_log = step_log
        self._lock = lock
        self._active: dict[ActiveWait, object] = {}  # Each wait in progress, with its coroutine or thread.
        self._threads: set[threading.Thread] = set()  # The threads that have called a step or a wait.
        self._working = 0  # The number of open `working` blocks.
        self._waited_ms = 0  # The time during which a wait was active, up to `_waiting_since_ms`.
        self._waiting_since_ms = 0  # When the current period with at least one active wait began.
        self._is_warned = False  # Whether the log has said that this task cannot be suspended.

    @contextmanager
    def owning(self, *children: bytes) -> Iterator[None]:
        """List these child tasks in ``self.children`` during the block, so that cancelling this task also cancels them.

        The block covers both the submission of the children and the wait for them, because a cancellation can arrive
        before the broker has responded to the submission.
        """
        with self._lock:
            self.children.update(children)
        try:
            yield
        finally:
            with self._lock:
                # After a cancellation, the worker still needs the list, to tell the broker which children to cancel.
                if not self._step_log.context.cancelled:
                    self.children.difference_update(children)

    @contextmanager
    def awaiting(self, wait: ActiveWait) -> Iterator[None]:
        """Register ``wait`` as in progress during the block. It wakes the task if that is suspended meanwhile.

        This also adds up the time spent waiting, which may use only a small part of the attempt's timeout.
        """
        with self._lock:
            self.last_active_ms = self._step_log.now_ms
            if not self._active:
                self._waiting_since_ms = self.last_active_ms
            self._active[wait] = current_loop_task() or threading.current_thread()
        try:
            yield
        finally:
            with self._lock:
                del self._active[wait]
                if not self._active:
                    self._waited_ms += self._step_log.now_ms - self._waiting_since_ms

    def working(self) -> AbstractContextManager[None]:
        """Prevent suspension during the block, in which the task submits tasks, or starts or finishes a wait.

        A suspended task is woken only by the waits that are registered with ``awaiting``, so nothing would wake it to
        continue this work.
        """
        return self  # A generator would cost several times as much, and every wait has three such blocks.

    def __enter__(self) -> None:
        with self._lock:
            self._working += 1

    def __exit__(self, *_error: object) -> None:
        with self._lock:
            self._working -= 1
            self.last_active_ms = self._step_log.now_ms
            self._threads.add(threading.current_thread())

    def note_thread(self) -> None:
        """Note that the calling thread belongs to the task, which is not suspended early while that thread works."""
        with self._lock:
            self._threads.add(threading.current_thread())

    @property
    def idle_ms(self) -> int:
        """How long the function has done nothing but wait."""
        return self._step_log.now_ms - self.last_active_ms

    def next_check_ms(self, interval_ms: int) -> int:
        """Return how soon to call ``suspend_if_idle``: after ``interval_ms``, or when a suspension becomes due.

        Outside a worker, there is no channel to a broker, and a task is never suspended.
        """
        channel, idle_ms = self._step_log.context.channel, self.idle_ms
        if channel is None:
            return interval_ms
        due_in_ms = [channel.suspend_after_ms - idle_ms, self._timeout_left_ms()]
        if channel.suspend_after_ms and channel.has_backlog():
            # Other tasks need the slot, so the task is suspended once it has waited as long as a replay takes.
            due_in_ms.append(self._replay_ms() - idle_ms)
        due_in_ms.append(self._shared_slot_left_ms())
        # Ignore times that have passed. Something prevented the suspension then, and checking at once would spin.
        return min([interval_ms, *[ms for ms in due_in_ms if ms > 0]])

    def limit_patience_ms(self) -> int:
        """Return how long a step may wait for its limits before the task can be suspended."""
        channel = self._step_log.context.channel
        assert channel is not None
        return max(0, min(LIMIT_PATIENCE_MS, channel.suspend_after_ms, self._timeout_left_ms()))

    def suspend_if_idle(self) -> None:
        """Suspend the task, which frees its slot, if it is only waiting and the wait is long or costly enough.

        Raises ``Stopped`` or a cancellation if the task is now suspended, or its run has ended for another reason.
        """
        step_log, channel = self._step_log, self._step_log.context.channel
        step_log.record_deferred_readings()
        if step_log.values is not None:
            step_log.record_deferred_values()
        with self._lock:
            if channel is not None and self.is_only_waiting() and self._should_suspend(channel):
                # Waiting for limits uses no attempt, so a run without progress must report an ordinary wait instead.
                self.is_limited = bool(self.limit_lines.opening_times_ms()) and step_log.is_making_progress
                self.suspension = self._build_suspension()
                channel.suspend(step_log.context)
        step_log.check_open()

    def find_busy_branch(self) -> str | None:
        """Return the name of a function in which another coroutine of the task is working, or None."""
        return find_busy_branch(self._step_log.context, set(self._active.values()), AGENT_MODULES)

    def is_only_waiting(self) -> bool:
        """Return whether this run of the task could be suspended now without losing anything.

        The run must not have ended or be stopping. No step or submission may be in progress, and the broker must have
        stored all of the run's step records.
        """
        step_log = self._step_log
        is_open = not step_log.is_closed and not step_log.is_stopping
        # `can_suspend` is False while a step is unfinished.
        return is_open and not self._working and step_log.can_suspend and step_log.writer.is_flushed()

    def _should_suspend(self, channel: Channel) -> bool:
        """Return whether to suspend a task that is only waiting. ``channel`` is the task's link to its worker.

        - A plain task is never suspended, because a replay would repeat its effects outside steps.
        - A task inside an event loop timeout, such as ``asyncio.timeout``, is never suspended. A warning is logged if
          it stays idle for long.
        - A task that has been idle for ``suspend_after_ms`` is suspended. A warning is logged if that interrupts one of
          its coroutines (branches).
        - A task is suspended earlier only if that is useful and none of its coroutines or threads is still working.
        """
        context, is_idle_long_enough = self._step_log.context, self.idle_ms >= channel.suspend_after_ms
        if not self._step_log.may_wait or not (is_idle_long_enough or self._gains_from_early_suspension(channel)):
            return False
        # A suspended task resumes by replaying its function. That would restart the timeout, which might never expire.
        if any(wait.has_loop_timeout for wait in self._active) or has_loop_timeout(context):
            if not self._is_warned and self.idle_ms >= CANNOT_SUSPEND_WARNING_MS:
                self._is_warned = True
                warn_cannot_suspend(context)
            return False
        waiting = set(self._active.values())
        # The warning ignores the coroutines that coordinate a Pydantic AI agent (`AGENT_MODULES`), because they only
        # wait for its tools. It also ignores those that wait for a lock or event, which another branch releases.
        if is_idle_long_enough:
            if (busy_branch := find_busy_branch(context, waiting, AGENT_MODULES, ignores_locks=True)) is not None:
                warn_interrupted_branch(context, busy_branch)
            return True
        # Suspend early only if that interrupts nothing. On an event loop, no other coroutine of the task may be
        # working.
        if current_loop_task() is not None:
            return find_busy_branch(context, waiting) is None
        # For a `def` task, the caller must be its main thread, and its other threads must be waiting or finished.
        return is_handler_thread() and not self.has_busy_thread(waiting)

    @property
    def is_busy(self) -> bool:
        """Whether a wait or a submission is in progress."""
        return bool(self._active or self._working)

    def has_busy_thread(self, waiting: set[object]) -> bool:
        """Return whether a thread that has called a step or wait is still alive, and is not in ``waiting``."""
        return any(thread.is_alive() for thread in self._threads - waiting)

    def _gains_from_early_suspension(self, channel: Channel) -> bool:
        """Return whether it is worth suspending a waiting task before the usual idle period has elapsed.

        Any one of these reasons is enough:

        - Waiting would use too much of the attempt's timeout, which restarts when the task resumes.
        - The task is only sleeping, and the rest of the sleep is longer than the usual idle period.
        - The awaited tasks may be blocked by this task's own concurrency slot.
        - Other tasks are queued for the slot, the wait is not about to end, and it takes longer than a replay would.
        """
        now_ms = self._step_log.log_ms
        left_ms = min(
            (wait.until_ms - now_ms for wait in self._active if wait.until_ms is not None),
            default=limits.DURATION_MS_MAX,
        )
        is_sleeping = not any(wait.ids or wait.signals for wait in self._active)
        timeout_left_ms = self._timeout_left_ms()
        if timeout_left_ms <= 0 or (is_sleeping and left_ms > min(channel.suspend_after_ms, timeout_left_ms)):
            return True
        if left_ms > IMMINENT_MS and self._shared_slot_left_ms() <= 0:
            return True
        has_outwaited_replay = (left_ms if is_sleeping else self.idle_ms) >= self._replay_ms()
        return left_ms > IMMINENT_MS and has_outwaited_replay and channel.has_backlog()

    def _shared_slot_left_ms(self) -> int:
        """Return how much longer the task may keep a concurrency slot that the tasks that it awaits may need."""
        charges = self._step_log.context.charges
        if charges is None or not charges.holds_slot or not any(wait.ids for wait in list(self._active)):
            return limits.DURATION_MS_MAX
        return SHARED_SLOT_MS + self._replay_ms() - self.idle_ms

    def _replay_ms(self) -> int:
        """Estimate how long resuming the task would take, from the number of records to replay."""
        return REPLAY_MS_MIN + REPLAY_MS_PER_RECORD * self._step_log.size.records

    def _timeout_left_ms(self) -> int:
        """Return how much longer the task may wait without being suspended, according to the attempt's timeout."""
        timeout_ms = self._step_log.context.timeout_ms
        if timeout_ms is None:
            return limits.DURATION_MS_MAX
        return (
            round(timeout_ms * TIMEOUT_SHARE_MAX) - self._waited_ms - (self._step_log.now_ms - self._waiting_since_ms)
        )

    def _build_suspension(self) -> WaitBody:
        ids = {id: is_child for wait in self._active for id, is_child in wait.ids.items()}
        wake_times_ms = [wait.until_ms for wait in self._active if wait.until_ms is not None]
        signals = sorted({name for wait in self._active for name in wait.signals})
        # Tasks and signals beyond the limit cannot wake the task, so it wakes on a timer to check them itself.
        if max(len(ids), len(signals)) > limits.AWAITED_MAX:
            wake_times_ms.append(self._step_log.log_ms + OVERFLOW_RECHECK_MS)
        # The broker queues the task for one set of limits. A timer covers any other, which could open first after all.
        opening_times_ms = self.limit_lines.opening_times_ms()[1 if self.is_limited else 0 :]
        if opening_times_ms:
            opens_in_ms = opening_times_ms[0] - self._step_log.now_ms
            wake_times_ms.append(self._step_log.log_ms + max(OVERFLOW_RECHECK_MS, opens_in_ms))
        until_ms = min(wake_times_ms, default=None)
        return _suspension_body(ids, until_ms, signals, has_progressed=self._step_log.is_making_progress)

    def children_to_cancel(self) -> list[Any] | None:
        """List the child tasks that must be cancelled along with this task, or return None if there are none.

        The list has the format of a WAIT outcome's body, in which the worker reports a task's children to the broker.
        """
        with self._lock:
            if not self.children:
                return None
            is_child_by_id = dict.fromkeys(self.children, True)
            return _suspension_body(is_child_by_id, until_ms=None, signals=[], has_progressed=False).encode()

    def undelivered_failures(self) -> list[bytes]:
        """Return a step record for each awaited task that has failed without the task function receiving the error."""
        return [
            record
            for get_failure_record in list(self.undelivered.values())
            if (record := get_failure_record()) is not None
        ]

    def inherit_failures(self, earlier: WaitTracker) -> None:
        """Take over what an earlier call of the function in this run has learned about the awaited tasks."""
        failures = {peek_key(each.record): each for each in earlier.failures if each.record is not None}
        self.earlier_failures = earlier.earlier_failures | failures
        self.undelivered = dict(earlier.undelivered)

    def note_replayed_error(self, key: bytes, error: BaseException) -> None:
        if (failure := self.earlier_failures.get(key)) is not None:
            self.failures.append(failure._replace(error=error))

    def is_from_waits(self, error: BaseException) -> bool:
        """Return whether the error consists only of failures of awaited tasks, which a retry would raise again."""
        return {id(failure.error) for failure in self.failures}.issuperset(map(id, parts_of(error)))

    def failures_causing(self, error: BaseException) -> list[WaitFailure]:
        """Return the failures of awaited tasks that ``error`` is, or has as a cause, context or group member."""
        chain_ids = find_cause_ids(error)
        return [failure for failure in self.failures if id(failure.error) in chain_ids]


def _suspension_body(
    ids: dict[bytes, bool], until_ms: int | None, signals: list[str], *, has_progressed: bool
) -> WaitBody:
    """Build the report of a suspended task, which tells the broker what should wake the task.

    Empty trailing fields are omitted.

    Args:
        ids: Maps each awaited task to whether the suspended task submitted it, which makes it a child. Only the first
            ``AWAITED_MAX`` can wake the task. Any further children are listed separately, so that they are still
            cancelled with it.
        until_ms: The time at which the task wakes in any case, or None.
        signals: The names of the signals that wake the task.
        has_progressed: Whether the run made progress, in which case it does not use up an attempt.
    """
    awaited = list(ids.items())
    extra_children = [id for id, is_own in awaited[limits.AWAITED_MAX :] if is_own]
    return WaitBody(
        awaited[: limits.AWAITED_MAX],
        until_ms,
        has_progressed,
        extra_children or None,
        signals[: limits.AWAITED_MAX] or None,
    )


# ---- Waiting for named limits ------------------------------------------------------------------------
# The steps of one run that are waiting for named limits.
#
# Steps that need the same limits form a *line*, and only the first asks the broker. A task with a thousand concurrent
# steps therefore competes like one task, and its steps start in the order in which they were called.


class Turn(Protocol):
    """The event for which a step waits until it is first in its line."""

    @property
    def is_set(self) -> bool: ...
    def set(self, value: None) -> None: ...


@attrs.define(eq=False)
class Place:
    """One step's place in a line.

    Attributes:
        turn: Set when the step is first in its line.
        opens_ms: The monotonic time at which the broker expects the limits to be open at the earliest.
    """

    turn: Turn
    opens_ms: int = 0


class LimitLines:
    """The lines of one run. ``lock`` is the step log's lock."""

    def __init__(self, lock: threading.RLock) -> None:
        self._lock = lock
        self._lines: dict[LimitSet, OrderedDict[Place, None]] = {}

    @contextmanager
    def join(self, uses: Uses, turn: Turn) -> Iterator[Place]:
        """Keep a step in the line for these limits during the block, and then give the next step its turn."""
        place, key = Place(turn), limit_set(uses)
        try:
            with self._lock:
                self._lines.setdefault(key, OrderedDict())[place] = None
            self._call_first(key)
            yield place
        finally:
            with self._lock:
                if key in self._lines:
                    self._lines[key].pop(place, None)
            self._call_first(key)

    def _call_first(self, key: LimitSet) -> None:
        with self._lock:
            first = next(iter(self._lines.get(key, ())), None)
            if first is None:
                self._lines.pop(key, None)
        if first is not None and not first.turn.is_set:
            first.turn.set(None)

    def opening_times_ms(self) -> list[int]:
        """Return the monotonic time at which each line's limits are expected to open, in ascending order."""
        with self._lock:
            return sorted(next(iter(line)).opens_ms for line in self._lines.values() if line)


# ---- Awaited children --------------------------------------------------------------------------------
# Records the children that a task with ``wait_for_cleanup`` awaits, so that its cleanup can cancel them.


class AwaitedChildren:
    """The children of one run."""

    def __init__(self, append: Callable[[bytes], None]) -> None:
        self._append = append
        self._stored: set[bytes] = set()  # The children that earlier runs have recorded.
        self._deferred: list[bytes] = []  # The step log's lock guards this list.
        self._unawaited: dict[bytes, Sequence[bytes]] = {}  # The parts of each submitted workflow, by its handle's ID.

    def load(self, row: bytes) -> None:
        """Note the children in a record of an earlier run, which may have ended before it submitted them."""
        if (children := cleanup_rows.read_children(row)) is not None:
            self._stored.update(children.ids)

    def record(self, ids: Sequence[bytes]) -> None:
        """Record the parts of a workflow that the task is about to submit and await."""
        for row in cleanup_rows.encode_children([id for id in ids if id not in self._stored]):
            self._append(row)

    def defer(self, ids: Sequence[bytes]) -> None:
        """Like ``record``, but leave it to ``record_deferred``, so that concurrent submissions can share a record."""
        self._deferred += ids

    def record_deferred(self) -> None:
        ids, self._deferred = self._deferred, []
        self.record(ids)

    def note_submitted(self, ids: Sequence[bytes]) -> None:
        """Note the parts of a workflow whose handle the task may await later. The handle has the last ID."""
        if ids:
            self._unawaited[ids[-1]] = ids

    def record_wait(self, handle_ids: Iterable[bytes]) -> None:
        """Record those of the awaited handles that belong to the task's own submissions."""
        self.record([id for handle_id in handle_ids for id in self._unawaited.pop(handle_id, ())])
