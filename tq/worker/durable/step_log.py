"""A durable task's step history during one run: the steps of earlier runs, and the records that this run adds.

Records are written in the background while the function continues. All of them are stored before a new step starts and
before the run ends. Anyone who observes a side effect can therefore rely on everything that led to it being stored.

A run *replays* an earlier step by looking up its key. A run that has replayed every earlier step and then adds a record
has made progress, which resets the task's attempt count. When a run ends, it records the keys that it skipped, so that
later runs do not have to replay them to make progress. As a result, new code that drops a step can still reset the
count, and a step whose arguments differ on every run cannot keep a task alive forever.

Under the rules of ``@app.durable_task``, a run may not skip a step. It *diverges* instead, which pauses the task.

``history.py`` arranges the stored records, ``matching.py`` matches calls to them, and ``sequencer.py`` decides when
each call may continue.

The methods may be called from any thread: the handler's, threads that it starts, and the worker's event loop.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from tq.errors import InvalidRequest
from tq.model import step_record
from tq.model.divergence import Cause, Divergence
from tq.model.step_record import Kind
from tq.util.event_loop import current_loop_task
from tq.verdicts import Stopped
from tq.worker.durable.ambiguous_calls import AmbiguousCallDetector
from tq.worker.durable.branches import Branch, create_stop_error, errors_seen_by
from tq.worker.durable.history import FAILURE_KINDS, Entry, History, Timeline
from tq.worker.durable.matching import Call, Matcher
from tq.worker.durable.sequencer import Sequencer
from tq.worker.durable.step_errors import StepErrors, summarize
from tq.worker.durable.suspension import WaitTracker
from tq.worker.durable.writer import StepWriter, worker_too_old

if TYPE_CHECKING:
    from tq.worker.context import Context

PATIENCE_MS: Final = 5_000  # How long a replay waits for the next record's call. It diverges after twice as long.
PATIENCE_DOUBLINGS_MAX: Final = 4  # A try occupies a slot while it waits.
PATIENT_TRY_INTERVAL: Final = 8
FAILURE_NOTES_MAX: Final = 20


class StepLog:
    """The step history of one run of a durable task.

    Attributes:
        grant_fields: The history that arrived with the grant, until ``load_granted`` consumes it.
        cursor: The position of the next page of history, or None if all of it has been loaded.
        history: The records of earlier runs.
        sequencer: Orders the calls of the current pass of the function. A retry may check the code in earlier passes.
        errors: The errors that operations have raised in the current pass.
        patches: The answers of ``patched`` in this run.
        patience_ms: How long a replay waits for the call of the next record before the order yields.
        is_dry_run: Whether the run only checks that the code matches the history. It starts and writes nothing.
        divergence: Why the task must pause, or None.
        held_calls: After a divergence, the name, arguments and keyword arguments of each held call.
        running: The key, name and monotonic start time of each step that is running now.
        is_closed: Whether the function has finished. Branches that it left running must not start more steps.
        has_progressed: Whether this run got further than all earlier runs.
        writer: Sends this run's new records to the broker.
        stored_ms: The log time at which the latest records were stored.
        waits: The waits of this run, which decide when the task is suspended.
        ambiguous_calls: Detects concurrent step calls whose results a replay could swap.
    """

    def __init__(self, context: Context, fields: list[Any] | None) -> None:
        """Create the step log from the history that the broker sent with the task.

        ``fields`` is ``[cluster time, first page of rows, cursor of the next page]``, or None if the task has no
        history yet. If the task has been paused, a fourth item counts how often it has been tried again automatically.
        """
        self.context = context
        self.grant_fields = fields
        self.cursor: bytes | None
        log_ms, _rows, self.cursor, *tries = fields or (0, None, None)
        self.history = History()
        self.patches: dict[str, bool] = {}
        self.patience_ms = PATIENCE_MS << patience_doublings(tries[0] if tries else 0)
        self.is_dry_run = False
        self.divergence: Divergence | None = None
        self.held_calls: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = []
        self.running: dict[Call, tuple[bytes, str, int]] = {}
        self.is_closed = False
        self.has_progressed = False
        self.stored_ms = 0
        self.writer = StepWriter(context, self._on_stored)
        self._lock = self.writer.lock
        self.waits = WaitTracker(self, self._lock)
        self._is_start_due = False
        self._main_branch: tuple[int, object] | None = None
        self._ended: list[list[Any]] = []  # The outcomes to list in the next row.
        self._started_names: set[str] = set()
        # A first attempt has no count to reset.
        self._is_attempt_count_settled = context.attempt == 1 and not context.crashes
        self._log_ms, self._synced_at_ms = log_ms, self.now_ms
        self.begin_pass()

    # ---- loading --------------------------------------------------------------------------------------

    def load_granted(self) -> None:
        """Load the first page of history. Called in the process that will run the function."""
        if self.grant_fields is not None:
            self._load_rows(self.grant_fields[1])
            self.grant_fields = None

    def _load_rows(self, rows: list[list[Any]]) -> None:
        """Index the records of earlier runs, oldest first. Raises ``NeedsUpgrade`` if this version cannot read one."""
        for time_ms, row in rows:
            try:
                step = step_record.decode(row)
            except ValueError as error:
                raise worker_too_old() from error
            self.history.add(self.writer.next_number, time_ms, step)
            self.writer.next_number += 1
        if self.cursor is None:
            self.begin_pass()

    def load_page(self, rows: list[list[Any]] | None, cursor: bytes | None) -> None:
        """Load the next page of history. ``rows`` is None if the attempt is over, which raises ``Stopped``."""
        if rows is None:
            raise Stopped
        self.cursor = cursor
        self._load_rows(rows)

    # ---- replay ---------------------------------------------------------------------------------------

    def enter_function(self, *, is_durable: bool) -> None:
        """Prepare for the call of the task function. ``is_durable`` applies only if the history is still empty."""
        self._main_branch = (threading.get_ident(), current_loop_task())
        if is_durable and not self.writer.next_number and not self.is_durable:
            self.history.is_durable = self._is_start_due = True

    @property
    def is_durable(self) -> bool:
        """Whether the history follows the rules of ``@app.durable_task``."""
        return self.history.is_durable

    @property
    def is_strict(self) -> bool:
        """Whether new calls are held until the history has been replayed."""
        return self.history.is_durable or self.is_dry_run

    def is_main_branch(self) -> bool:
        """Return whether the caller is the task function itself, and not a branch that it started."""
        return self._main_branch == (threading.get_ident(), current_loop_task())

    def begin_pass(self, failed_attempt: Timeline | None = None) -> Sequencer:
        """Reset the replay state for a new call of the task function, and return the sequencer that orders its calls.

        Calls are matched against the current attempt's history. With ``failed_attempt``, they are matched against that
        attempt instead, only to check that the code still fits it.
        """
        timeline = failed_attempt or self.history.timelines[-1]
        self.sequencer = Sequencer(self, Matcher(self.history, timeline), is_check=failed_attempt is not None)
        self.errors = StepErrors()
        self.ambiguous_calls = AmbiguousCallDetector()
        self._call_counts: dict[bytes, int] = {}  # The number of equal calls so far in this pass, by key.
        self._call_total = 0
        self._owners: dict[bytes, object] = {}
        if self.is_durable:
            # Recorded failures count as unhandled until this call of the function catches them and continues.
            for key, entry in timeline.required.items():
                if entry.step.kind in FAILURE_KINDS and not entry.is_final:
                    self.errors.unhandled_keys[key] = None
        return self.sequencer

    @contextmanager
    def checking_end(self) -> Iterator[None]:
        """Wrap one call of the task function, and pause the task if it ends before replaying its whole history."""
        try:
            yield
        except BaseException as error:
            self._end_pass(Cause.RAISED, summarize(error))
            raise
        self._end_pass(Cause.RETURNED)

    def _end_pass(self, cause: Cause, detail: str = "") -> None:
        """Pause a durable task whose function returned or raised without making all the calls in its step history.

        Missing calls show that the code has changed. They prove nothing if the function was interrupted or was never
        called, so the task is not paused in those cases.
        """
        with self._lock:
            sequencer, context = self.sequencer, self.context
            unmatched = sequencer.matcher.unmatched
            is_interrupted = sequencer.is_stopped or self.is_stopping or context.cancelled or self.writer.failure
            was_called = context.codec is not None  # Invalid arguments prevent the call and leave no codec.
            if self.is_strict and unmatched and was_called and not is_interrupted:
                self.diverge(cause, next(iter(unmatched.values())), detail)
            if sequencer.is_check:
                sequencer.stop()

    def diverge(self, cause: Cause, entry: Entry, detail: str = "") -> None:
        """Stop the run because its code no longer matches this history entry, so that the task pauses there.

        The calls that were waiting to start are kept for the report. The caller must hold the lock.
        """
        calls, matcher = self.sequencer.held_calls, self.sequencer.matcher
        self.held_calls = [(call.name, *call.arguments) for call in calls]
        name = f"patched({entry.first.name})" if entry.first.kind is Kind.PATCH else entry.first.name
        names = [call.name for call in calls]
        self.divergence = Divergence(entry.number, name, names, cause, len(matcher.unmatched) or 1, detail)
        self.sequencer.stop()
        # Unless the function has already returned or raised, ask the worker to interrupt it.
        if self.context.channel is not None and cause not in (Cause.RETURNED, Cause.RAISED):
            self.context.channel.suspend(self.context)

    def count_call(self, key: bytes, owner: object) -> int:
        """Count a step call, and return the number of equal calls before it in this run.

        ``owner`` identifies the function or bound object. Raises ``InvalidRequest`` if a different owner has used the
        same key.
        """
        with self._lock:
            if owner is not None and self.has_other_owner(key, owner):
                raise ambiguous_owner_error()
            count = self._call_counts.get(key, 0)
            self._call_counts[key] = count + 1
            return count

    def has_other_owner(self, key: bytes, owner: object) -> bool:
        """Return whether another function or bound object has used this key. The first ``owner`` is remembered."""
        return self._owners.setdefault(key, owner) is not owner

    def match(self, call: Call) -> None:
        """Number a call, and bind it to its entry if the history has one.

        In a plain task's main branch, a call may also match an entry that was recorded at the same place with other
        arguments.
        """
        with self._lock:
            call.ordinal = self._call_total
            self._call_total += 1
            matcher = self.sequencer.matcher
            matcher.match(call)
            if call.same_place is not None and not self.is_durable and self.is_main_branch():
                matcher.match_same_place(call)
            if call.entry is not None:
                self.sequencer.note_match()

    def look_up(self, key: bytes) -> Entry | None:
        """Mark a record that has no call of its own as replayed, and return its entry, or None if it has none."""
        with self._lock:
            entry = self.sequencer.matcher.take(key)
            if entry is not None:
                self.sequencer.note_match()
            return entry

    def ended_s(self, key: bytes) -> float:
        """Return the cluster time, in seconds, at which the recorded operation with this key ended.

        A sleep ends at its wake-up time. If the key is not in the history, return the time at which the task's first
        operation started. If the history is empty, return 0.
        """
        entries = self.history.timelines[-1].required
        entry = entries.get(key)
        if entry is None:
            return min(((entry.time_ms - entry.step.ms) / 1000 for entry in islice(entries.values(), 1)), default=0)
        return (entry.step.ends_ms(entry.time_ms) or 0 if entry.step.kind is Kind.SLEEP else entry.time_ms) / 1000

    @property
    def is_rerun(self) -> bool:
        """Whether this run is still replaying the steps of earlier runs."""
        return self.sequencer.is_check or bool(self.sequencer.matcher.unmatched)

    @property
    def unused_step_names(self) -> list[str]:
        """The names of the stored steps that this run has not replayed."""
        return sorted({step.name for step in self.sequencer.matcher.unused_records()})

    # ---- time ----------------------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        """The worker's monotonic time, or 0 outside a worker."""
        channel = self.context.channel
        return 0 if channel is None else channel.now_ms()

    @property
    def log_ms(self) -> int:
        """An estimate of the cluster's clock: its last known value plus the local time that has elapsed since."""
        return self._log_ms + self.now_ms - self._synced_at_ms

    def _on_stored(self, log_ms: int) -> None:
        self.stored_ms = self._log_ms = log_ms
        self._synced_at_ms = self.now_ms

    # ---- new records ----------------------------------------------------------------------------------

    def append(self, record: bytes, undo: bytes | None = None, *, continues: bool = True, **extras: Any) -> None:
        """Queue a step record, and optionally its compensation task, without waiting for it to be stored.

        A durable task's first record is preceded by a START row. Ends of operations that have no row of their own are
        attached to this one, as are ``extras``. The first record after a complete replay is flagged as progress, which
        resets the task's attempt count. ``continues`` is False for records that do not count as progress, such as those
        written as the run fails.
        """
        with self._lock:
            if self.is_dry_run:
                return
            # The START row marks the history as that of an `@app.durable_task`.
            if self._is_start_due:
                self._is_start_due = False
                self.writer.prepend(step_record.START_ROW)
            if self._ended:
                extras["ended"], self._ended = self._ended, []
            if extras:
                record = step_record.with_extras(record, **extras)
            if self.sequencer.is_check:  # An operator released this call. The next pass must find its record.
                self.history.add(self.writer.next_unsent_number, self.log_ms, step_record.decode(record))
            is_first_progress = continues and not self._is_attempt_count_settled and not self.is_rerun
            self._is_attempt_count_settled |= is_first_progress
            self.has_progressed |= is_first_progress
            self.waits.last_active_ms = self.now_ms
            self.writer.write(record, undo, has_progressed=is_first_progress)

    def list_end(self, key: bytes, *, has_failed: bool = False) -> None:
        """Note that an operation has ended without a row of its own, such as a sleep.

        The next row lists it, which fixes its place in the order that replays follow.
        """
        with self._lock:
            self._ended.append([key, has_failed])

    # ---- steps that run ------------------------------------------------------------------------------

    def begin_step(self, call: Call) -> None:
        """Count a step as running. Raises like ``check_open``, because the function may have finished meanwhile."""
        with self._lock:
            self.check_open()
            self.running[call] = (call.key, call.name, self.now_ms)
            self._started_names.add(call.name)

    def end_step(self, call: Call) -> None:
        """Count a step as finished, and wake callers that wait for the log to be idle."""
        with self._lock:
            del self.running[call]
            self.waits.last_active_ms = self.now_ms
        self.writer.notify_waiters()

    @property
    def running_steps(self) -> int:
        return len(self.running)

    def is_idle(self) -> bool:
        """Return whether no step is running."""
        return not self.running

    @property
    def can_suspend(self) -> bool:
        """Whether no step is running, no call is held, and every outcome has been delivered."""
        with self._lock:
            return not self.running and not self.sequencer.has_waiting_calls

    @property
    def is_stopping(self) -> bool:
        """Whether the task is suspended or has diverged, so that its function is unwinding."""
        return self.waits.suspension is not None or self.divergence is not None

    def check_open(self) -> None:
        """Raise ``Stopped``, or asyncio's ``CancelledError``, if the run is finished, cancelled or stopping."""
        if self.is_closed:
            raise create_stop_error()
        if self.context.cancelled or self.is_stopping:
            raise Stopped
        if self.sequencer.is_stopped:
            raise create_stop_error() if self.sequencer.is_check else Stopped

    def has_seen_errors(self, branch: Branch) -> bool:
        """Return whether a branch that is starting a step or wait has caught step errors that are still unhandled.

        If so, the caller must call ``record_seen_errors``. Otherwise the branch is marked as having called a step.
        """
        has_seen = bool(self.errors.pending and errors_seen_by(branch, self.errors.pending))
        branch.has_called_step |= not has_seen
        return has_seen

    def record_seen_errors(self, branch: Branch) -> None:
        """Mark the errors that the branch has seen as handled, so that replays and retries raise them too."""
        with self._lock:
            seen = self.errors.take_seen(branch)
        for error in seen:
            if error.record:
                self.append(error.record, **error.extras)
        branch.has_called_step = True

    def prepare_to_stop(self) -> bool:
        """Record the skipped steps of a suspended run, and return whether stopping it now would lose nothing."""
        self.record_skipped_steps()
        return not self.running and self.writer.is_flushed()

    # ---- the end of a run ----------------------------------------------------------------------------

    def close(self) -> None:
        """Mark the function as finished, so that no more steps can start."""
        with self._lock:
            self.is_closed = True
            self.sequencer.stop()

    def record_skipped_steps(self, *, is_complete: bool = False) -> None:
        """Record which stored steps a plain task's run did not replay, so that later runs need not match them.

        A step is also listed as repeated if its stored result went unused while a step of the same name ran again.
        After a run that completes the task, only the repeats matter.
        """
        with self._lock:
            unmatched = self.sequencer.matcher.unmatched
            if self.is_strict or not (unmatched or (is_complete and self.history.repeated)):
                return
            names = {entry.step.name for entry in unmatched.values() if entry.step.kind is Kind.RESULT}
            # A step was probably repeated if its stored result went unused while a step of the same name was started.
            repeated = sorted(names & self._started_names | self.history.repeated)[: step_record.REPEATED_NAMES_MAX]
            skipped = [] if is_complete else sorted(unmatched)
            if not is_complete:
                unmatched.clear()
            self._is_attempt_count_settled = True
        if repeated:
            self.append(step_record.encode_passed(skipped), repeated=repeated)
        elif skipped:
            self.append(step_record.encode_passed(skipped))

    def record_failed_attempt(self, *, is_last: bool) -> None:
        """Record the step errors that the function did not handle. ``is_last`` is whether the task has now failed.

        A durable task lists them, so that its next attempt retries those steps. A plain task has not stored them, and
        writes notes about them only after its last attempt.
        """
        with self._lock:
            keys, pending = list(self.errors.unhandled_keys), self.errors.pending
        if self.is_durable:
            if keys:
                self.append(step_record.encode_retry(keys), continues=False)
        elif is_last:
            failures = [error for error in pending if error.is_step and not error.is_cancelled]
            for error in failures[:FAILURE_NOTES_MAX]:
                failure = step_record.decode(error.record)
                self.append(step_record.encode_failure_note(failure), continues=False, error=failure.error)


def patience_doublings(tries: int) -> int:
    """Return how many times to double a replay's wait for the next recorded call, after ``tries`` runs have diverged.

    A replay may only have been slow, so each try waits longer. Once the longest wait has not helped, the code has
    almost certainly changed. Only some of the later tries wait that long, so that many paused tasks do not occupy all
    slots.
    """
    if tries <= PATIENCE_DOUBLINGS_MAX:
        return tries
    return 0 if tries % PATIENT_TRY_INTERVAL else PATIENCE_DOUBLINGS_MAX


def ambiguous_owner_error() -> InvalidRequest:
    return InvalidRequest(
        "two different steps have the same name and equal arguments, so a replay could not tell them apart. This "
        "happens with the same method of two objects, or with two functions of the same name. Give each call its own "
        "key with `step(key=...)`."
    )
