"""A durable task's step history during one run: the steps of earlier runs, and the records that this run adds.

Records are written in the background while the function continues. All of them are stored before a new step starts and
before the run ends. Anyone who observes a side effect can therefore rely on everything that led to it being stored.

A run *replays* an earlier step by looking up its key. A run that has replayed every earlier step and then adds a record
has made progress, which resets the task's attempt count. When a run ends, it records the keys that it skipped, so that
later runs do not have to replay them to make progress. As a result, new code that drops a step can still reset the
count, and a step whose arguments differ on every run cannot keep a task alive forever.

The methods may be called from any thread: the handler's, threads that it starts, and the worker's event loop.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from tq.errors import InvalidRequest
from tq.model import step_record
from tq.model.step_record import Kind, StepRecord
from tq.verdicts import Stopped
from tq.worker.durable.ambiguous_calls import AmbiguousCallDetector
from tq.worker.durable.branches import Branch, PendingError, create_stop_error, errors_seen_by
from tq.worker.durable.suspension import WaitTracker
from tq.worker.durable.writer import StepWriter, worker_too_old

if TYPE_CHECKING:
    from tq.worker.context import Context


class StoredStep(NamedTuple):
    """A step record from an earlier run, with the log time at which it was stored."""

    time_ms: int
    step: StepRecord


class StepLog:
    """The step history of one run of a durable task.

    Attributes:
        grant_fields: The history that arrived with the grant, until ``load_granted`` consumes it.
        cursor: The position of the next page of history, or None if all of it has been loaded.
        running_steps: The number of steps that are running now.
        is_closed: Whether the function has finished. Branches that it left running must not start more steps.
        has_progressed: Whether this run got further than all earlier runs.
        writer: Sends this run's new records to the broker.
        stored_ms: The log time at which the latest records were stored.
        waits: The waits of this run, which decide when the task is suspended.
        ambiguous_calls: Detects concurrent step calls whose results a replay could swap.
    """

    def __init__(self, context: Context, fields: list[Any] | None) -> None:
        """``fields`` is the grant's ``[log time, rows, cursor]``, or None if the task has no history yet."""
        self.context = context
        self.grant_fields = fields
        self.cursor: bytes | None
        log_ms, _rows, self.cursor = fields or (0, None, None)
        self.running_steps = 0
        self.is_closed = False
        self.has_progressed = False
        self.stored_ms = 0
        self.writer = StepWriter(context, self._on_stored)
        self._lock = self.writer.lock
        self.waits = WaitTracker(self, self._lock)
        self.ambiguous_calls = AmbiguousCallDetector()
        self._stored_steps: dict[bytes, StoredStep] = {}
        self._unreplayed: set[bytes] = set()
        self._unused: set[bytes] = set()  # Not replayed by this run, including keys that earlier runs skipped too.
        self._call_counts: dict[bytes, int] = {}  # The number of equal calls so far in this run, by key.
        self._owners: dict[bytes, object] = {}
        self._pending_errors: list[PendingError] = []
        # A first attempt has no count to reset.
        self._is_attempt_count_settled = context.attempt == 1 and not context.crashes
        self._log_ms, self._synced_at_ms = log_ms, self.now_ms

    # ---- replay ---------------------------------------------------------------------------------------

    def load_granted(self) -> None:
        """Load the first page of history. Called in the process that will run the function."""
        if self.grant_fields is not None:
            self._load_rows(self.grant_fields[1])
            self.grant_fields = None

    def _load_rows(self, rows: list[list[Any]]) -> None:
        """Index the records of earlier runs, oldest first. Raises ``NeedsUpgrade`` if this version cannot read one."""
        for time_ms, row in rows:
            self.writer.next_number += 1
            try:
                step = step_record.decode(row)
            except ValueError as error:
                self._unreplayed.clear()  # The function never runs, so no steps may be recorded as skipped.
                raise worker_too_old() from error
            if step.kind is Kind.PASSED:
                self._unreplayed.difference_update(step.keys)
                continue
            self._stored_steps[step.key] = StoredStep(time_ms, step)
            if step.kind is not Kind.CUT:  # A replay may cancel the branch before it reaches a cancelled step.
                self._unreplayed.add(step.key)
                self._unused.add(step.key)

    def load_page(self, rows: list[list[Any]] | None, cursor: bytes | None) -> None:
        """Load the next page of history. ``rows`` is None if the attempt is over, which raises ``Stopped``."""
        if rows is None:
            raise Stopped
        self._load_rows(rows)
        self.cursor = cursor

    def count_call(self, key: bytes, owner: object) -> int:
        """Count a step call, and return the number of equal calls before it in this run.

        ``owner`` identifies the function or bound object. Raises ``InvalidRequest`` if a different owner has used the
        same key.
        """
        with self._lock:
            if owner is not None and self._owners.setdefault(key, owner) is not owner:
                raise InvalidRequest(
                    "two different steps have the same name and equal arguments, so a replay could not tell them "
                    "apart. This happens with the same method of two objects, or with two functions of the same name. "
                    "Give each call its own key with `step(key=...)`."
                )
            count = self._call_counts.get(key, 0)
            self._call_counts[key] = count + 1
            return count

    def look_up(self, key: bytes) -> StoredStep | None:
        """Mark a step as replayed, and return its record from an earlier run, or None if it has none."""
        with self._lock:
            self._unreplayed.discard(key)
            self._unused.discard(key)
            return self._stored_steps.get(key)

    @property
    def unreplayed_count(self) -> int:
        """The number of steps from earlier runs that this run has not replayed yet."""
        return len(self._unreplayed)

    @property
    def is_rerun(self) -> bool:
        """Whether this run is still replaying the steps of earlier runs."""
        return bool(self._unreplayed)

    @property
    def unused_step_names(self) -> list[str]:
        """The names of the stored steps that this run has not replayed."""
        return sorted({self._stored_steps[key].step.name for key in self._unused})

    # ---- time ----------------------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        """The worker's monotonic time, or 0 outside a worker."""
        channel = self.context.channel
        return 0 if channel is None else channel.now_ms()

    @property
    def log_ms(self) -> int:
        """An estimate of the current log time."""
        return self._log_ms + self.now_ms - self._synced_at_ms

    def _on_stored(self, log_ms: int) -> None:
        self.stored_ms = self._log_ms = log_ms
        self._synced_at_ms = self.now_ms

    # ---- new records ----------------------------------------------------------------------------------

    def append(self, record: bytes, undo: bytes | None = None, *, continues: bool = True) -> None:
        """Queue a record, and optionally its compensation task, without waiting for it to be stored.

        ``continues`` is False for records written as the run fails, which do not count as progress.
        """
        with self._lock:
            is_first_progress = continues and not self._is_attempt_count_settled and not self._unreplayed
            self._is_attempt_count_settled |= is_first_progress
            self.has_progressed |= is_first_progress
            self.waits.last_active_ms = self.now_ms
            self.writer.write(record, undo, has_progressed=is_first_progress)

    # ---- steps that run ------------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Count a step as running. Raises like ``check_open``, because the function may have finished meanwhile."""
        with self._lock:
            self.check_open()
            self.running_steps += 1

    def end_step(self) -> None:
        """Count a step as finished, and wake callers that wait for the log to be idle."""
        with self._lock:
            self.running_steps -= 1
            self.waits.last_active_ms = self.now_ms
        self.writer.notify_waiters()

    def is_idle(self) -> bool:
        """Return whether no step is running."""
        return not self.running_steps

    def add_pending_error(self, error: PendingError) -> None:
        """Hold a step's error or cancellation until ``record_seen_errors`` decides whether to record it."""
        with self._lock:
            self._pending_errors.append(error)

    def check_open(self) -> None:
        """Raise ``Stopped``, or asyncio's ``CancelledError``, if the run is finished, cancelled or suspended."""
        if self.is_closed or self.context.cancelled or self.waits.suspension is not None:
            raise create_stop_error() if self.is_closed else Stopped

    def has_seen_errors(self, branch: Branch) -> bool:
        """Return whether a branch that is starting a step or wait has seen errors that must be recorded first.

        Raises like ``check_open``.
        """
        self.check_open()
        has_seen = bool(self._pending_errors and errors_seen_by(branch, self._pending_errors))
        branch.has_called_step |= not has_seen
        return has_seen

    def record_seen_errors(self, branch: Branch) -> None:
        """Record the pending errors that the branch has seen, so that replays raise them too."""
        with self._lock:
            seen = errors_seen_by(branch, self._pending_errors)
            self._pending_errors = [error for error in self._pending_errors if error not in seen]
        for error in seen:
            self.append(error.record)
        branch.has_called_step = True

    def prepare_to_stop(self) -> bool:
        """Record the skipped steps of a suspended run, and return whether stopping it now would lose nothing."""
        self.record_skipped_steps()
        return not self.running_steps and self.writer.is_flushed()

    # ---- the end of a run ----------------------------------------------------------------------------

    def close(self) -> None:
        """Mark the function as finished, so that no more steps can start."""
        with self._lock:
            self.is_closed = True

    def record_skipped_steps(self) -> None:
        """Record the steps that this run did not replay. Called when the run ends and another may follow."""
        with self._lock:
            skipped, self._unreplayed = sorted(self._unreplayed), set()
            self._pending_errors.clear()
        if skipped:
            self._is_attempt_count_settled = True
            self.append(step_record.encode_passed(skipped))
