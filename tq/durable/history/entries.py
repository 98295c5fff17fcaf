"""A task's stored step records, arranged by operation and by the order in which their outcomes were delivered.

Several rows can describe one operation, such as the start of a wait and its result. They are folded into one ``Entry``.

An ``AttemptHistory`` lists the entries of one attempt. When an attempt of a durable task fails, a RETRY row names the
errors that the next attempt retries. That attempt must replay the entries before the first of those errors. Later
entries become *reusable*: the retry may take another path, so it uses them only if it makes the same calls.

A step or submission stores a *start record* before it can have an effect. Until it has an outcome, and again once its
failure is retried, its entry is *unfinished*. The next run must make the same call, or it would repeat the effect under
another ID. Release 0.14.0 ignores start records, so an operation's next record replaces its start record as the first.

A history keeps the rules with which it began, because workers of different versions continue it:

- Every new history is *checked*: no new call starts until the replay has made all recorded calls.
- Unless an ``@app.durable_task`` began it, it has a *prelude*. That is the code before the first step, which the first
  run executed without a history. Replays therefore record only the submissions there, and never record readings of the
  clock or stored values.
- Every new history is *strict*: the task pauses before a wrong call has an effect (``wrong_calls.py``), and Django's
  ``enqueue()`` is recorded. A history that 0.14.0 or earlier began may already depend on such calls. So may one that
  such a worker has continued.
- A history without a START row is *unchecked*. Plain tasks began those until 0.14.0. Its replays may leave records
  unused, and a step's error is stored only once the function has handled it.
"""

from typing import NamedTuple

import attrs

from tq.model.divergence import Action
from tq.model.step_record import READING_NAME, UNFINISHED_KINDS, Kind, StepRecord

FAILURE_KINDS = (Kind.ERROR, Kind.CUT)


class Entry(NamedTuple):
    """What the history contains about one operation.

    Attributes:
        step: The latest record.
        time_ms: The log time of that record.
        number: The row number of the first record, by which operators refer to the entry.
        start_order: The position of the first record in the order of events.
        end_order: The position of the operation's end in the order of events, or None if it has not ended.
        first_record: The first record, which has the data for matching a call.
        before_failure: For an error or cancellation, the entry that applies if the failure is retried or not repeated.
        is_final: Whether a failed attempt handled this error, so that it is never retried.
        failed_attempt: For a reusable entry, the index of the failed attempt that last used it.
        has_start_record: Whether the operation has stored a start record.
        called_order: The position of that record in the order of events. It is None if there is no such record, or if
            a retry may make the call at another point.
    """

    step: StepRecord
    time_ms: int
    number: int
    start_order: float
    end_order: float | None
    first_record: StepRecord
    before_failure: Entry | None = None
    is_final: bool = False
    failed_attempt: int | None = None
    has_start_record: bool = False
    called_order: float | None = None

    @property
    def position(self) -> float:
        """The operation's position in the order of events: that of its end, or of its start if it has not ended."""
        return self.start_order if self.end_order is None else self.end_order

    @property
    def has_completed_work(self) -> bool:
        """Whether the entry shows completed work, such as a step's result or a submission, which must not be repeated.

        An operation that failed may have completed work first, as when a task was submitted and the wait for it failed.
        """
        if self.step.kind in FAILURE_KINDS:
            return self.before_failure is not None and self.before_failure.has_completed_work
        return self.step.kind in (Kind.RESULT, Kind.TASKS)

    @property
    def is_unfinished(self) -> bool:
        """Whether the operation has a start record but no outcome, so that it may or may not have had its effect."""
        return self.has_start_record and self.step.kind in UNFINISHED_KINDS

    @property
    def must_not_repeat(self) -> bool:
        """Whether running the operation under another key could repeat an effect."""
        return self.has_completed_work or self.is_unfinished

    def left_by(self, attempt: int) -> Entry:
        """Return the entry as a reusable one of the failed attempt with this index."""
        before_failure = self.before_failure and self.before_failure._replace(called_order=None)
        return self._replace(failed_attempt=attempt, called_order=None, before_failure=before_failure)


@attrs.define
class AttemptHistory:
    """The history entries of one attempt of a task, by operation key.

    Attributes:
        required: The entries that a replay must match.
        reusable: The entries of failed attempts that this attempt may reuse, but has not reused yet.
        retried: The keys of the failures that this attempt retries, each with the key of the step before it.
    """

    required: dict[bytes, Entry] = attrs.Factory(dict)
    reusable: dict[bytes, Entry] = attrs.Factory(dict)
    retried: dict[bytes, bytes] = attrs.Factory(dict)


class History:
    """All step records of one task, merged into one entry for each step, sleep, wait or submission of each attempt."""

    def __init__(self) -> None:
        self.is_checked = False
        self.is_strict = False
        self.has_shields = False  # A history of 0.15.0 may rely on a cancelled scope to cancel a cleanup call.
        self.has_guard = False
        self.has_prelude = False
        self.has_resolutions = False
        self.has_ending = False  # Whether the task runs only to unwind (`unwinding.py`).
        self.cancelled_order: int | None = None  # Where its function was cancelled, in the order of events.
        self.cleanup_keys: set[bytes] = set()  # The operations that have a record after the ENDING row.
        self.refused_wait: tuple[int, str] | None = None  # The row number and name of the latest such note.
        # The history of each failed attempt, followed by that of the current attempt.
        self.attempts = [AttemptHistory()]
        # The keys of the records that an earlier replay did not use. In a checked history, they have no result.
        self.unreplayed_keys: set[bytes] = set()
        self.repeated: set[str] = set()  # The names of the steps that an unchecked history seems to have run twice.
        self.patches: set[str] = set()  # The names for which `patched()` has returned True.
        self.reached_patches: set[str] = set()  # The patches that no run had passed at the latest operation's record.
        # A durable task pauses if a replay's call does not match the next row of the history. An operator can resolve
        # that in three ways. The first is to skip the row. These are the numbers of the skipped rows.
        self.skipped_rows: set[int] = set()
        # The second is to give the row's outcome to the call: row number -> name of the call.
        self.assigned_calls: dict[int, str] = {}
        # The rows among those after whose assignment the task has recorded no operation yet.
        self.unconfirmed_assignments: set[int] = set()
        # The third is to allow the call to run. These are the permissions that are not used yet, by their own row
        # number.
        self.run_permissions: dict[int, StepRecord] = {}
        # The call of the last row, if that has not counted as progress. Counting it adds a row, so it counts only once.
        self.withheld_key: bytes | None = None
        # The row numbers of the notes about undecodable values and errors that have paused the task, by their key.
        self.unreadable_notes: dict[bytes, int] = {}
        # The `undo_key` of each compensation that a step has registered, oldest first, by the step's key.
        self.undo_keys: dict[bytes, list[bytes]] = {}
        # The keys of the steps whose result was withdrawn because it made an attempt fail (`step_call.py`).
        self.rejected_results: set[bytes] = set()
        # Call key -> key of the record that the call matched in this run, if they differ.
        self.key_aliases: dict[bytes, bytes] = {}
        # The keys of the calls whose values contain sets, by each of their `sorted_keys`.
        self.keys_by_sorted_key: dict[bytes, bytes] = {}
        self.keys_by_sorted_second_key: dict[bytes, bytes] = {}
        self.has_old_readings = False  # Whether 0.10.0 has stored a reading of the clock.
        self.argument_defaults: dict[str, str] = {}  # The defaults on which the task's arguments rely.
        # The secrets that seal keys, by name: the stored `(content type, data)`, and those that this run has used.
        self.encoded_secrets: dict[str, tuple[str, bytes]] = {}
        self.secrets: dict[str, bytes] = {}
        self.value_rows: dict[bytes, int] = {}  # The latest row of each recorded `Value.set`, by its key.
        # The answers of `will_retry`, by the call's key and the index of the attempt that stored them.
        self._retry_answers: dict[bytes, dict[int, bool | None]] = {}  # None means that a retry asks again.
        self.last_failure_row = -1  # The row that ends the latest failed attempt.
        # The note of each step whose error has paused the task, by the step's key, until the task passes that step.
        self.paused_steps: dict[bytes, StepRecord] = {}
        self._used_run_permissions: dict[int, StepRecord] = {}  # The permissions that a call has used.
        self._events = 0  # The number of operation starts and ends so far, which gives each its order.
        # When each failure occurred, by key. An unchecked history stores the failure's row only later.
        self._failure_orders: dict[bytes, int] = {}

    def add(self, number: int, time_ms: int, step: StepRecord) -> None:
        """Add one stored step record, which has row number ``number``. Rows must be added oldest first."""
        # A row also lists the operations that ended before it without a row of their own, such as sleeps.
        for key, has_failed in step.ended:
            self._add_end(key, has_failed=has_failed)
        if step.sorted_keys:
            sorted_key, second_key = step.sorted_keys
            self.keys_by_sorted_key[sorted_key] = step.chosen_key or step.key
            self.keys_by_sorted_second_key[second_key] = step.chosen_key or step.key
        if step.name == READING_NAME and not step.is_repeatable:
            self.has_old_readings = True
        if step.argument_defaults:
            self.argument_defaults |= step.argument_defaults
        self.withheld_key = step.key if step.is_withheld else None
        match step.kind:
            case Kind.START:
                self.is_checked = True
            case Kind.GUARD:
                self.has_guard = True
            case Kind.ENDING:
                self.has_ending = True
            case Kind.PASSED:
                if step.is_cancellation:
                    self.cancelled_order = self._next_event()
                self.is_strict |= step.is_strict
                self.has_shields |= step.has_shields
                self.has_prelude |= step.has_prelude
                if step.is_refused_wait:
                    self.refused_wait = (number, step.name)
                self.unreplayed_keys.update(step.keys)
                self.repeated.update(step.repeated)
                if step.patch:
                    self.patches.add(step.patch)
                if step.reached_patch:
                    self.reached_patches.add(step.reached_patch)
                if step.retry_answer:
                    key, answer = step.retry_answer
                    self._retry_answers.setdefault(key, {})[len(self.attempts) - 1] = answer
                if step.secret:
                    name, content_type, data = step.secret
                    self.encoded_secrets.setdefault(name, (content_type, data))
                if step.value:
                    self.value_rows[step.second_key or step.key] = number
                if step.is_unreadable:
                    self.unreadable_notes[step.key] = number
                if step.paused_step:
                    self.paused_steps[step.paused_step] = step
            # An operator's decision about how the paused task continues.
            case Kind.RESOLUTION:
                self._add_resolution(number, step)
            case Kind.RETRY:
                self.last_failure_row = number
                self._begin_retry(step)
            case _:
                self.unconfirmed_assignments.clear()
                self.reached_patches.clear()  # Code without the patch may have written this record.
                if self.paused_steps:
                    self._forget_paused_step(step)
                if self.has_ending:
                    self.cleanup_keys.add(step.key)
                self._add_operation(number, time_ms, step)

    def attempts_to_check(self) -> list[AttemptHistory]:
        """Return the failed attempts against which the task's code must be checked before a retry.

        A failed attempt may have started work, such as a step, that the current attempt has not reached yet. If the
        code has changed, the retry might repeat that work. The caller detects this by replaying the task function
        against each returned attempt. Work that an operator has chosen to skip does not count.
        """
        reusable = self.attempts[-1].reusable.values()
        attempt_indexes = {
            entry.failed_attempt
            for entry in reusable
            if entry.must_not_repeat and entry.number not in self.skipped_rows
        }
        return [attempt_history for index, attempt_history in enumerate(self.attempts) if index in attempt_indexes]

    def find_retry_answer(self, key: bytes, attempt_history: AttemptHistory) -> bool | None:
        """Return the latest answer that this call of ``will_retry`` had received by the end of an attempt, if any."""
        attempt = next(index for index, each in enumerate(self.attempts) if each is attempt_history)
        answers = reversed(self._retry_answers.get(key, {}).items())
        if self.has_ending:  # An unwinding task follows its history instead of making another attempt.
            return next((answer for index, answer in answers if index <= attempt and answer is not None), None)
        return next((answer for index, answer in answers if index <= attempt), None)

    def use_run_permission(self, number: int) -> StepRecord | None:
        """Mark the permission in row ``number`` as used and return it, or return None if that row is not one.

        With a permission, an operator allows a call to run although it does not match the history. One that was already
        used is still returned, because one call can write several rows that refer to it.
        """
        if number in self.run_permissions:
            self._used_run_permissions[number] = self.run_permissions.pop(number)
        return self._used_run_permissions.get(number)

    def has_inserted_calls_before(self, entry: Entry) -> bool:
        """Return whether new calls have run before ``entry`` with an operator's permission."""
        return any(permission.position == entry.number for permission in self._used_run_permissions.values())

    def _forget_paused_step(self, step: StepRecord) -> None:
        """Forget the paused step that the record ``step`` continues or replaces.

        Other records prove nothing, because concurrent branches keep recording their steps while the task is paused.
        """
        self.paused_steps = {
            key: note for key, note in self.paused_steps.items() if key != step.key and note.ordinal != step.ordinal
        }

    def _next_event(self) -> int:
        """Return the next position in the order in which operations started and ended."""
        self._events += 1
        return self._events

    def _add_end(self, key: bytes, *, has_failed: bool) -> None:
        """Record that the operation ``key`` ended at this point, so that a replay delivers outcomes in the same order.

        This handles ends that have no history row of their own at this point. A failure's row is written later, so only
        its position is remembered here. A finished sleep, or an outcome that was reused from a failed attempt, gets no
        new row at all. Its existing entry is updated, and replays of the current attempt must then match it
        (``required``).
        """
        attempt_history = self.attempts[-1]
        if has_failed:
            self._failure_orders[key] = self._next_event()
        elif (entry := attempt_history.reusable.pop(key, None) or attempt_history.required.get(key)) is not None:
            attempt_history.required[key] = entry._replace(end_order=self._next_event(), failed_attempt=None)

    def _add_operation(self, number: int, time_ms: int, step: StepRecord) -> None:
        """Merge the history row ``number`` into the current attempt's entry for its step, sleep, wait or submission.

        One operation can write several rows, such as the start of a wait and then its result. The entry holds the
        latest record, but keeps the identity and the start order of the first. An entry that is left over from a failed
        attempt (``reusable``) becomes one that replays of the current attempt must match (``required``).
        """
        attempt_history, key, order = self.attempts[-1], step.key, self._next_event()
        existing = attempt_history.reusable.pop(key, None) or attempt_history.required.get(key)
        if existing is None and _is_from_old_worker(step) and not self.has_guard:
            self.is_strict = False
        # The operation starts at ``order``, and also ends there if this record ends it. This record is both its latest
        # and its first.
        entry = Entry(step, time_ms, number, order, order if step.is_end else None, step)
        if step.kind is Kind.STARTING:
            entry = entry._replace(has_start_record=True, called_order=order)
        elif existing is not None:
            entry = entry._replace(has_start_record=existing.has_start_record, called_order=existing.called_order)
        if existing is not None and existing.first_record.kind is Kind.STARTING:
            self._move_assignment(existing, entry)
        elif existing is not None:
            entry = entry._replace(
                number=existing.number, start_order=existing.start_order, first_record=existing.first_record
            )
        if step.kind is Kind.BEGUN:
            self.undo_keys.setdefault(key, []).append(step.sorted_undo_key or step.undo_key)
        elif step.kind is Kind.TRY and existing is not None and existing.step.kind is Kind.RESULT:
            self.rejected_results.add(key)
        if step.is_signal:
            if existing is None:
                return  # No wait received this signal, so there is nothing to replay.
            # The wait ended before its signal was recorded.
            entry = entry._replace(end_order=existing.end_order or order)
        # The operation raised or was cancelled. A retry continues from its state before the failure, so keep that
        # state.
        if step.kind in FAILURE_KINDS:
            previous = (
                existing.before_failure if existing is not None and existing.step.kind in FAILURE_KINDS else existing
            )
            entry = entry._replace(before_failure=previous, end_order=self._failure_orders.pop(key, order))
        elif step.has_failed and self.is_checked and existing is not None and existing.step.kind in FAILURE_KINDS:
            # The wait's error or cancellation is already stored, and this row adds which awaited tasks failed. Replays
            # must still raise the error, so the error stays in place and the row is saved for a retry.
            entry = existing._replace(before_failure=entry)
        elif step.kind is Kind.PATCH:
            # The row records that ``patched()`` returned True for this name.
            self.patches.add(step.name)
        # The operation is in use again, so replays must match it.
        self.unreplayed_keys.discard(key)
        if step.resolution is None or not self._insert_allowed_call(entry, step.resolution):
            attempt_history.required[key] = entry

    def _move_assignment(self, old: Entry, new: Entry) -> None:
        """Keep an operator's assignment of an operation to a call, now that another row number identifies it."""
        if old.number in self.assigned_calls:
            self.assigned_calls[new.number] = self.assigned_calls[old.number]

    def _insert_allowed_call(self, entry: Entry, resolution: int) -> bool:
        """Insert ``entry``, a call that an operator allowed to run, at the point where the task had paused.

        The call's own row is stored at the end of the history, but replays will make the call before the entry that it
        did not match. The call therefore gets a fractional position just before that entry, in every attempt that has
        the entry.

        ``resolution`` is the row number of the operator's permission. Return whether the call was inserted into the
        current attempt.
        """
        permission = self.use_run_permission(resolution)
        if permission is None:
            return False
        is_placed = False
        for attempt_history in self.attempts:
            for entries in (attempt_history.required, attempt_history.reusable):
                paused_at = next((other for other in entries.values() if other.number == permission.position), None)
                if paused_at is not None:
                    # Calls that were allowed later get a smaller offset, so they come after those allowed earlier.
                    position = paused_at.position - 1 / (2 + resolution)
                    # A call that has not ended still has no end position.
                    order = None if entry.end_order is None else position
                    entries[entry.step.key] = entry._replace(
                        start_order=position, end_order=order, failed_attempt=paused_at.failed_attempt
                    )
                    is_placed = attempt_history is self.attempts[-1]
        return is_placed

    def _add_resolution(self, number: int, step: StepRecord) -> None:
        """Store an operator's decision, which is in row ``number``, about how a paused task continues.

        The task paused because the call ``step.name`` did not match row ``step.position``. The operator can skip that
        row, give its outcome to the call, or allow the call to run as a new one.

        A call that runs as new replaces an unfinished one with its name, as when a rejected argument was corrected.
        """
        self.has_resolutions = True
        if step.action == Action.SKIP or (step.action == Action.RUN_NEW and self._is_replaced_by(step)):
            self.skipped_rows.add(step.position)
        elif step.action == Action.USE_RECORDED:
            self.assigned_calls[step.position] = step.name
            self.unconfirmed_assignments.add(step.position)
        elif step.action == Action.RUN_NEW:
            self.run_permissions[number] = step
            # The task has paused at this row again, so the assignment to this call was rejected.
            if step.position in self.unconfirmed_assignments and self.assigned_calls.get(step.position) == step.name:
                del self.assigned_calls[step.position]

    def _is_replaced_by(self, permission: StepRecord) -> bool:
        attempt_history = self.attempts[-1]
        return any(
            entry.number == permission.position and entry.is_unfinished and entry.step.name == permission.name
            for entry in (*attempt_history.required.values(), *attempt_history.reusable.values())
        )

    def _begin_retry(self, step: StepRecord) -> None:
        """Start the history of a new attempt, which runs the failed operations listed in ``step.keys`` again.

        A failure that is not listed was handled by the task function. It is marked as final, so that replays raise it
        again instead of retrying it. A listed call of ``will_retry`` is decided again. The operations after it stay
        required, because they may include a cleanup after which no other branch may run.
        """
        failed, attempt = self.attempts[-1], len(self.attempts) - 1
        retried = {key: failed.required[key] for key in step.keys if key in failed.required}
        answers = [self._retry_answers[key] for key in step.keys if key in self._retry_answers]
        if not (retried or answers):
            return
        for by_attempt in answers:
            by_attempt[attempt + 1] = None
        self.rejected_results.update(key for key, entry in retried.items() if entry.step.kind is Kind.RESULT)
        first_failure = min((entry.position for entry in retried.values()), default=float("inf"))
        preceding_keys = {key: entry.first_record.after for key, entry in retried.items()}
        attempt_history = AttemptHistory(
            required={}, reusable=dict(failed.reusable), retried=failed.retried | preceding_keys
        )
        for key, entry in failed.required.items():
            if key in retried:
                # The retried operation returns to the state that it had before it failed.
                if (before := entry.before_failure) is not None:
                    self._move_assignment(entry, before)
                    if entry.number in self.skipped_rows:
                        self.skipped_rows.add(before.number)
                    # The retry sees the same outcomes up to the first failure, so it must make the same calls.
                    if before.is_unfinished and (before.called_order or first_failure) < first_failure:
                        attempt_history.required[key] = before._replace(failed_attempt=None)
                    else:
                        attempt_history.reusable[key] = before.left_by(attempt)
                elif entry.step.resolution in self._used_run_permissions:
                    # The call ran only because an operator had allowed it. Restore that permission for the retry.
                    self.run_permissions[entry.step.resolution] = self._used_run_permissions[entry.step.resolution]
                continue
            if entry.step.kind in FAILURE_KINDS:
                entry = entry._replace(is_final=True)
            if entry.position < first_failure:
                attempt_history.required[key] = entry
            else:
                attempt_history.reusable[key] = entry.left_by(attempt)
        self.attempts.append(attempt_history)


def _is_from_old_worker(first: StepRecord) -> bool:
    """Return whether an operation's first record shows that a worker before 0.15.0 has run the task."""
    is_call = first.kind in (Kind.RESULT, Kind.ERROR, Kind.SLEEP) or first.is_open
    return is_call and not (first.is_strict or first.is_signal or first.has_failed)
