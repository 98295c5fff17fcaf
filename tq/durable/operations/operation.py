"""One durable operation in one run of a task: finding its record, replaying it, or recording its outcome.

A *branch* is one of the coroutines or threads that run the task function concurrently. Branches receive their outcomes
one at a time, in the order in which the outcomes were recorded, so that a replay behaves like the first run. The
*sequencer* hands out these turns. A ``CUT`` record stores a cancellation.

Before a retry, the function is replayed once only to check that it still makes every call of the failed attempt. This
is the *retry check* (``is_verifying_code``). ``entries.py`` explains ``step_log.is_checked``.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

import attrs

from tq.attempt.outcomes import error_message, outcome_of_error
from tq.calls.effects import Effect, Effects
from tq.calls.gates import gate_of
from tq.calls.interfaces import AppInterface
from tq.calls.nodes import NodeTask
from tq.client.inheritance import is_in_cleanup_block
from tq.client.restricted_hooks import Route
from tq.client.specs import TaskSpec
from tq.client.task_records import Retry
from tq.durable.context import DurableContext, is_last_attempt, unrecorded
from tq.durable.errors.describe import describe_error
from tq.durable.errors.packed import pack_error
from tq.durable.errors.restore import CodecOutage, restore_error_exactly
from tq.durable.history.entries import Entry
from tq.durable.operations import stored_defaults
from tq.durable.operations.continuation import note_cancelled_wait
from tq.durable.operations.effects import YIELD_TO_LOOP
from tq.durable.operations.fingerprints import KeyChoice, SortedKeys, append_note, choose_key
from tq.durable.operations.forgotten_work import check_forgotten
from tq.durable.operations.keys import digest, occurrence_key
from tq.durable.operations.pauses import StepFailed, pause_at_stored_outcome
from tq.durable.operations.submit_records import record_early_submissions
from tq.durable.operations.wrong_calls import check_not_skipped
from tq.durable.replay import cancellations
from tq.durable.replay.blocks import REHEARSALS_MAX, Action
from tq.durable.replay.branches import (
    PREVIOUS_STEP_KEY,
    STARTED_OPERATIONS,
    Branch,
    create_stop_error,
    current_branch,
    is_cancellation,
)
from tq.durable.replay.cancellations import expired_timeout_depth
from tq.durable.replay.matching import Call, EntryTest, RecordTest
from tq.durable.replay.sequencer import CHECK, Waiter
from tq.durable.replay.step_errors import is_failure
from tq.durable.replay.unwinding import CANCELLED_CALL
from tq.durable.replay.warnings import warn_interrupted_step
from tq.errors import InvalidRequest
from tq.model import step_record
from tq.model.enums import STEP_HEADER
from tq.model.key_errors import is_key_conflict
from tq.model.positions import FAIL_ERROR
from tq.model.step_record import KIND_OFFSET, READING_NAME, Kind, StepRecord
from tq.serialization.class_paths import decode, encode
from tq.serialization.codecs import DEFAULT_CODEC, Codec, JsonCodec, invalid_result_message
from tq.serialization.coercion import call_coercing, standardize_step_result
from tq.serialization.dropped_fields import passing_on
from tq.serialization.typed_json import materialize
from tq.util.event_loop import current_loop_library
from tq.util.running_task import unrecorded_clock
from tq.verdicts import Stopped, parts_of
lazy from tq.durable.replay.step_log import StepLog

_NONE_HINTS: Final = (None, type(None), Any)
_EXACT_TYPES: Final = (int, str, bool)  # The default codec reads these back as they were.
UNDO_RETRY: Final = Retry(max_attempts=25)
"""The policy of a compensation that has none. It must outlast the outage that has failed its task."""


class DurableOperation(Call):
    """A step call, sleep, wait or submission whose outcome is kept in the task's step log.

    Run ``begin`` first. The properties then describe what earlier runs recorded. If the operation has not ended,
    run it with ``perform``, which records its errors and delivers its outcome in order.
    """

    has_ended = False
    """Whether an earlier run ended the operation, with or without a stored result. ``begin`` sets this."""
    is_passed_over = False
    """Whether a rehearsal has given the operation the result None (``blocks.py``). ``begin`` sets this."""
    needs_start_record = True
    """Whether ``record_starting`` stores anything."""
    has_start_record = False
    decodes_signal = False
    """Whether the readings of ``now()`` during the operation belong to a signal, so that a replay repeats them."""
    child_ids: list[str] | None = None
    """The IDs that a submission has derived from its key, which no longer changes after ``begin``."""
    inherited_error: BaseException | None = None
    """The exception that was being handled where the step was created or called, before another branch ran it."""
    _is_matched = False
    _last_handler: tuple[BaseException, bool] | None = None  # Set in a handler of the last attempt. See `append`.
    _key_choice: KeyChoice | None = None
    _started_ms: int | None = None
    decode_again: Callable[[int], Effects[Any]] | None = None  # For an unstored result whose decoding read the clock.
    end_stored_ms = 0  # The time of that result's record, once it is stored.
    _is_sleeping = False  # The latest record starts a sleep, whose end gets no record of its own.
    _is_end_recorded = False  # The history already has a record of the operation's result or error.
    _failure: bytes | None = None  # The record of the error or cancellation that the operation is raising.
    _timeout_depth: int | None = None  # Which of the enclosing timeouts cancelled the operation.
    _absorbed_cancellations: int | None = None  # The field of that name in a step's records.
    _absorbed_again = 0  # The number of cancellations that this run has ignored because of that field.

    def __init__(
        self,
        context: DurableContext,
        name: str,
        key: bytes,
        hint: Any = None,
        owner: object = None,
        creator_branch: Branch | None = None,
        *,
        second_key: bytes = b"",
        same_place: RecordTest | None = None,
        same_call: RecordTest | None = None,
        can_use: EntryTest | None = None,
        result_codec: Codec | None = None,
    ) -> None:
        """Create the operation, and the task's step log if it does not exist yet.

        Args:
            key: Identifies the operation in the step history. It is a hash, for example of a step's name and arguments.
            hint: The type of the result.
            owner: The function's module or instance, used to detect different functions with the same key.
            creator_branch: The branch that created the step, if it was created inside a task.
            second_key, same_place, same_call, can_use: Further ways to find the record. See ``Call``.
            result_codec: The codec of the stored result, if it is not the task's.
        """
        self.step_log = step_log = context.ensure_step_log()
        self._sequencer, self._errors = step_log.sequencer, step_log.errors
        self._handled_error = sys.exception()
        # A branch that is left over from the retry check must not start anything.
        if (check := CHECK.get()) is not None and check.is_stopped:
            raise create_stop_error()
        check_forgotten()
        if context.early_submissions is not None:  # The task submitted tasks before its first step.
            record_early_submissions(context)
        # Enclosing code, such as an AI agent's tool call, may be collecting the names of the operations that it starts.
        for names in STARTED_OPERATIONS.get():
            names.append(name)
        self.name = name
        self._hint = hint
        self._iterable_type: type | None = None  # Set if the result is declared as `Iterable` or similar.
        self.context = context
        self._codec = context.codec or DEFAULT_CODEC
        self._result_codec = result_codec or self._codec
        self._branch = current_branch(creator_branch)
        self.after = PREVIOUS_STEP_KEY.get()  # The key of the previous step in this coroutine or thread.
        self.same_place, self.same_call, self.can_use = same_place, same_call, can_use
        # Equal calls are numbered (`occurrence_key`). `_first_key` is the key without that number.
        self._first_key = key
        self.key = occurrence_key(key, step_log.count_call(key, owner))
        if second_key:
            self.second_key = occurrence_key(second_key, step_log.count_call(second_key, None))

    def apply_sorted_keys(self, keys: SortedKeys) -> None:
        """Identify the operation regardless of the order of its sets. Call this after all other keys are set."""
        self._key_choice = choice = choose_key(self.step_log, self.key, keys)
        self.old_keys += choice.fallbacks
        if choice.key != self.key:  # Older workers look for the unsorted key.
            self.key, self.second_key = choice.key, self.second_key or self.key

    def step_id(self) -> bytes:
        """Return an ID that is unique to this operation in this task, and the same in every replay."""
        return digest(self.context.id_seed, self.key)

    @staticmethod
    def previous_key() -> bytes:
        """Return the key of the last step that the calling coroutine or thread has called."""
        return PREVIOUS_STEP_KEY.get()

    # ---- Replay --------------------------------------------------------------------------------------

    def begin(self, *, is_step: bool = True) -> Effects[bool]:
        """Look this operation up in the step history, and wait until it may continue. Return whether it was recorded.

        If an earlier run recorded the operation's outcome, wait until all earlier outcomes have been replayed. If that
        run cancelled the operation, the cancellation is repeated. A new operation in a checked history waits
        until the whole history has been replayed.

        The result is False for an operation of which only the start was recorded, because it must run again.

        Args:
            is_step: Whether the next step records this operation as its predecessor. Pass False for a plain submission,
                which can happen before the task is known to be durable.
        """
        self.match(is_step=is_step)
        if self._needs_review and (yield from self._review()):
            return True
        try:
            if not self.awaits_ending:
                yield from self._settle_errors()
            yield from self._await_start(is_step=is_step)
        except BaseException as error:
            # The sequencer must no longer wait for this operation.
            self._sequencer.abandon(self)
            if is_cancellation(error):
                yield from self._cancel_start(error)
            raise
        if self.has_ended and (blocks := self.step_log.blocks) and (stopped := blocks.find_substitute(self.key)):
            self._add_pending(stopped)
            raise stopped
        if self.entry is not None:
            self.needs_start_record, self.has_start_record = False, self.entry.has_start_record
            if self.entry.step.kind is Kind.STARTING:  # The operation has taken that record's key, and starts afresh.
                self.entry = None
                return False
        if self.entry is not None and not self.decodes_signal:
            skip_callback_readings(self.step_log, self.entry)
        if self.entry is None and self._key_choice is not None and not self.step_log.is_checked:
            append_note(self.step_log, self.key, self._key_choice)
        return self.entry is not None and self.entry.step.kind is not Kind.BEGUN

    @property
    def _needs_review(self) -> bool:
        log = self.step_log
        has_error = self._handled_error or self.inherited_error or self._errors.pending
        return bool(has_error or log.unwinding or log.withheld_progress)

    def _review(self) -> Effects[bool]:
        """Apply the rules for ``finally`` and ``with`` blocks, and return whether the call is passed over."""
        log, blocks = self.step_log, self.step_log.blocks
        is_main = log.is_main_branch()
        inherited = None if is_main else self.inherited_error
        if log.unwinding is not None and not (blocks and blocks.has_struck):
            log.unwinding.admit(self, self._handled_error or inherited)
            if self.awaits_ending and blocks is not None and (stopped := blocks.find_substitute(self.key)):
                self._sequencer.abandon(self)
                self._add_pending(stopped)
                raise stopped
            if self.awaits_ending and log.unwinding.is_cancelled:  # The function has swallowed its cancellation.
                self.awaits_ending = not (yield from self._is_finishing())
                log.unwinding.stop_again(self)
        if blocks is None or self.context.continue_request is not None:
            return False
        # A `def` function could be waiting for another thread in a way that stopping that thread never ends.
        handled = self._handled_error or inherited if is_main or log.is_async else inherited
        # A failed step may be cleanup that the ending must not interrupt, so the enclosing blocks wait for its retry.
        if self.awaits_ending and (blocks.probe or not (handled and self._errors.is_from_pending_step(handled))):
            return False
        if handled is not None and (self.key in log.withheld_progress or self.key == log.history.withheld_key):
            log.withheld_progress[self.key] = handled, is_main  # Each call of the function has its own errors.
        log.release_progress(handled)
        if (yield from self._rehearse(lambda: blocks.review(self, self._branch, handled))) is Action.RUN:
            if handled is not None and is_last_attempt(self.context):
                self._last_handler = handled, is_main
            return False
        if blocks.probe is None and not log.is_alongside:
            log.is_repeating = False  # No other call of the function may run the code that follows.
        record = StepRecord(Kind.RESULT, self.key, self.name)
        self.entry, self.has_ended, self.is_passed_over = Entry(record, 0, -1, 0, 0, record), True, True
        return True

    def _rehearse(self, decide: Callable[[], Action]) -> Effects[Action]:
        """Return the result of ``decide``, after any rehearsals that it asks for.

        The function is normally stopped for them, and called again afterwards. That would interrupt running steps, so
        a coroutine has them made alongside the function instead, and a thread does without them.
        """
        log = self.step_log
        assert log.blocks is not None
        findings = log.blocks.findings
        while True:
            if not log.is_rehearsal and findings.is_rehearsing:
                yield Effect(lambda: None, partial(log.writer.await_until, lambda: not findings.is_rehearsing))
            with log.writer.lock:
                self._check_open()
                if findings.is_rehearsing and not log.is_rehearsal:
                    if self._branch.task is None:
                        return Action.RUN
                    continue
                if (action := decide()) is not Action.REHEARSE:
                    return action
                if findings.rehearsal_count >= REHEARSALS_MAX and not log.is_rehearsal:
                    findings.give_up()
                    return Action.RUN
                if log.is_idle():
                    log.dismiss()
                    raise Stopped
            if findings.rehearse_alongside is None or self._branch.task is None:
                findings.give_up()
                return Action.RUN
            if (yield Effect(bool, findings.rehearse_alongside)):
                log.dismiss()

    def _settle_errors(self) -> Effects[None]:
        """Make the errors that the calling branch has caught final, because this operation can depend on them.

        Every replay and retry then raises them instead of rerunning the failed steps.
        """
        self.step_log.record_deferred_readings()
        if self.step_log.has_seen_errors(self._branch) or self._errors.readings:
            # First let other coroutines run, because a nursery may be about to propagate the errors and cancel this
            # one.
            yield YIELD_TO_LOOP
            self.step_log.record_seen_errors(self._branch)

    def begin_immediately(self) -> bool:
        """Look a step up in the history, and return whether it can start now. Otherwise the caller must run ``begin``.

        This is the fast path. It applies if the step has no record, no step error is still unhandled, and new steps do
        not have to wait for a replay to finish.
        """
        self.match(is_step=True)
        if self.entry is not None or self._key_choice or self._needs_review or self._sequencer.must_hold_new_calls:
            return False
        self.step_log.is_repeating = False
        if self.step_log.deferred_readings:
            self.step_log.record_deferred_readings()
        # tq checks this flag when it works out whether this coroutine or thread has caught another step's error.
        self._branch.has_called_step = True
        return True

    def match(self, *, is_step: bool) -> None:
        """Find this operation's entry in the step history, if an earlier run recorded one, and set ``self.entry``."""
        if self._is_matched:
            return
        self._is_matched = True
        step_log = self.step_log
        if self.context.cancelled and self.has_effect and self.key not in self._sequencer.matcher.unmatched:
            check_not_skipped(self.context, self.name)
        step_log.check_call()
        step_log.match(self, self._branch.task)
        # After a change to the task's code, a different call may already have taken this key's entry. Try the next
        # number.
        while self.entry is None and self._sequencer.matcher.is_taken(self.key):
            self.key = occurrence_key(self._first_key, step_log.count_call(self._first_key, None))
            step_log.match(self, self._branch.task)
        if step_log.history.assigned_calls:
            self.is_in_thread = current_loop_library() is None and not step_log.is_main_branch()
        if is_step:
            PREVIOUS_STEP_KEY.set(self.key)
            step_log.is_in_prelude = False

    def _await_start(self, *, is_step: bool) -> Effects[None]:
        """Wait until this operation may either return its recorded outcome or start running, as ``begin`` describes.

        An entry has an ``end_order`` if an earlier run ended the operation. Any other operation of a durable task waits
        for the whole replay, because changed code could otherwise repeat a step that is recorded under another key. If
        the call is matched to such an entry during the wait, the loop starts over with that entry.
        """
        while True:
            entry = self.entry
            if entry is not None and entry.end_order is not None:
                yield from self._wait_in_replay(self._sequencer.queue_recorded_outcome)
                self._check_open()
                if entry.step.kind is not Kind.CUT:
                    self.has_ended = True
                    return
                # Nothing has cancelled the call this time, so go back to the entry that it had before the `CUT` record.
                self.entry = entry.before_failure
                # The recorded cancellation is not raised, so it no longer counts as an error that the task must handle.
                self._errors.unhandled_keys.pop(self.key, None)
                continue
            if (yield from self._wait_in_replay(self._sequencer.hold)):
                self._check_open()
            # The wait ended without a new match, so the operation may run.
            if self.entry is entry:
                if self.awaits_ending:
                    yield from self._receive_ending()
                if self.step_log.is_rehearsal:
                    raise Stopped
                self.step_log.is_repeating = False
                return
            # The match can change this call's key. The next step records that key as its predecessor, so update it.
            if is_step:
                PREVIOUS_STEP_KEY.set(self.key)

    def _is_finishing(self) -> Effects[bool]:
        """Return whether this call of an unwinding task is cleanup, although no cancellation is passing its block."""
        unwinding = self.step_log.unwinding
        assert unwinding is not None
        if unwinding.may_finish(self):
            yield from self._rehearse(partial(unwinding.review, self, self._branch, self._handled_error))
        return unwinding.is_finishing(self)

    def _receive_ending(self) -> Effects[None]:
        """Raise the cancellation of an unwinding task, unless this is a cleanup call that must finish first."""
        unwinding = self.step_log.unwinding
        assert unwinding is not None
        is_first = not (unwinding.is_cancelled or unwinding.is_replayed)
        if self.is_spared or (is_first and (yield from self._is_finishing())):
            self.awaits_ending = False
            yield from self._settle_errors()
            return
        if self.is_step and self.entry is not None and not self.step_log.is_dry_run and not unwinding.is_replayed:
            warn_interrupted_step(self.context, self.name)
        if self.step_log.is_async:
            yield from self._wait(self._sequencer.park(self))
            self._check_open()
        unwinding.note_cancellation()
        if self.step_log.is_main_branch():
            CANCELLED_CALL.set(unwinding)
        raise Stopped

    def _wait_in_replay(self, enqueue: Callable[[Call], Waiter | None]) -> Effects[bool]:
        """Join one of the sequencer's queues and wait for this operation's turn. Return whether it had to wait.

        If a step's function caught a cancellation in the earlier run, the cancellation does not end this wait either.
        """
        waiter = enqueue(self)
        must_wait = waiter is not None
        while True:
            try:
                yield from self._wait(waiter)
            except BaseException as error:
                if not self.absorbs(error):
                    raise
            else:
                return must_wait
            if (waiter := enqueue(self)) is not None:
                waiter.is_cancelled = True  # Anyio would raise the cancellation again at every await.

    def absorbs(self, error: BaseException) -> bool:
        """Return whether to ignore ``error``, because the step caught that cancellation in an earlier run."""
        if not (self._is_recording and cancellations.absorb_again(self.entry, error, self._absorbed_again)):
            return False
        self._absorbed_again += 1
        return True

    def _cancel_start(self, error: BaseException) -> Effects[None]:
        """Handle a cancellation that arrived while the operation was waiting to start.

        ``entry`` is the operation's entry in the step history, and has an ``end_order`` if an earlier run ended the
        operation. There are three cases:

        - An earlier run also cancelled this operation, and stored a ``CUT`` record. The cancellation is delayed until
          the outcomes before that record have been replayed, so that the replay keeps the original order.
        - The history is still being replayed, but it has no such record. The cancellation is not recorded.
        - The replay has ended. The cancellation is a new outcome, and is recorded.

        In the first two cases, a checked history keeps the cancellation in its list of unhandled errors
        (``_add_pending``) until the task function catches it. That is skipped if an earlier run already caught it.
        """
        entry = self.entry
        if entry is not None and entry.step.kind is Kind.CUT:
            if self._is_recording:
                waiter = self._sequencer.queue_recorded_outcome(self)
                yield from self._wait_cancelled(waiter)
            if self.step_log.is_checked and not entry.is_final:
                self._add_pending(error)
        elif self._sequencer.is_replaying or (
            # An earlier run ended the operation, and the entry is not merely left over from a failed attempt.
            entry is not None and entry.end_order is not None and entry.failed_attempt is None
        ):
            if self.step_log.is_checked:  # An earlier run crashed before it recorded this cancellation.
                self._add_pending(error)
        else:
            # If the history already has an outcome, the record of this cancellation is marked as coming after it.
            self._is_end_recorded = entry is not None and entry.end_order is not None
            yield from self.deliver_error(error)

    def _wait(self, waiter: Waiter | None) -> Effects[None]:
        """Wait for this operation's turn. ``waiter`` is its place in the sequencer's queue, or None for no wait."""
        if waiter is not None:
            sequencer = self._sequencer
            try:
                yield Effect(partial(sequencer.wait, waiter), partial(sequencer.wait_on_loop, waiter))
            finally:
                sequencer.withdraw(waiter)

    def _wait_cancelled(self, waiter: Waiter | None) -> Effects[None]:
        """Delay raising a cancellation until this operation's turn. A second cancellation ends the wait."""
        if waiter is not None:
            waiter.is_cancelled = True
            yield from self._wait(waiter)

    def _check_open(self) -> None:
        """Raise to stop the calling code if this run is finished, cancelled, suspended or paused.

        The run of the retry check is also stopped as soon as that check is complete.
        """
        # The check has stopped the replay. If the task is also being suspended or paused (`is_stopping`), leave it to
        # `check_open` to raise the exception for that.
        if self._sequencer.is_verifying_code and self._sequencer.is_stopped and not self.step_log.is_stopping:
            raise create_stop_error()
        self.step_log.check_open()

    def until_blocked(self) -> Effects[None]:
        """Wait until none of the task's other coroutines is ready to run or has an outcome to receive.

        This is used before a sleep or wait is ended, or the task is suspended. In a thread, it returns immediately.
        """
        yield from self._wait(self._sequencer.queue_until_blocked(self))

    @property
    def record(self) -> StepRecord:
        """The latest record of an operation that has one."""
        assert self.entry is not None
        return self.entry.step

    @property
    def kind(self) -> Kind | None:
        """The kind of the stored record, or None if there is no record."""
        return None if self.entry is None else self.entry.step.kind

    @property
    def has_outcome(self) -> bool:
        """Whether an earlier run recorded a result or an error for this operation."""
        return self.kind in (Kind.RESULT, Kind.ERROR)

    @property
    def ids(self) -> Sequence[bytes]:
        """The IDs of the tasks and groups in the stored record."""
        return self.record.ids

    @property
    def is_open(self) -> bool:
        """Whether the step log does not yet show that this wait has ended."""
        return self.entry is None or self.entry.step.is_open

    @property
    def has_failed(self) -> bool:
        """Whether an earlier run failed because the tasks that this operation waits for did not complete."""
        return self.entry is not None and self.entry.step.has_failed

    @property
    def recorded_ms(self) -> int:
        """The time at which this operation's latest record was stored, according to the cluster's clock."""
        assert self.entry is not None
        return self.entry.time_ms

    @property
    def ends_ms(self) -> int | None:
        """The time on the cluster's clock at which this sleep ends or this wait times out, or None for no limit."""
        return self.record.ends_ms(self.recorded_ms)

    def replay(self) -> Any:
        """Return the result that an earlier run recorded, or raise the error that it recorded.

        In a checked history, a recorded error becomes final only when the task function catches it and
        continues. Every later replay then raises it. If the error fails the attempt instead, the next attempt runs the
        step again.
        """
        assert self.entry is not None
        record = self.entry.step
        if record.kind is Kind.RESULT:
            repeats_readings = record.is_signal and not current_loop_library()
            try:
                with nullcontext() if repeats_readings else unrecorded_clock(self.recorded_ms):
                    value = self._decode_result(record.content_type, record.result)
            except Exception as failure:  # noqa: BLE001  # A custom codec can raise anything.
                pause_at_stored_outcome(self.step_log, self.key, self.name, failure)
            if record.defaults:
                with unrecorded_clock():
                    stored_defaults.check(self.step_log, self.name, value, record)
            return value
        # In a thread pool, raising this error could cancel items that have not started yet, such as those of
        # `pool.map`. The retry check would then miss their calls, so this thread first lets the others make them.
        is_retried = self._sequencer.is_verifying_code and self.key in self.step_log.history.attempts[-1].retried
        originals = {} if self.step_log.blocks is None else self.step_log.blocks.findings.originals
        is_repeated = is_retried or self.key in originals
        if is_repeated and self._branch.task is None and not self.step_log.is_main_branch():
            self._sequencer.let_threads_catch_up()
        error = self._restore_error(record)
        if self.key in originals:  # This run has raised the error, in an earlier call of the function.
            original, traceback = originals[self.key]
            self._errors.add_original(error.with_traceback(traceback), original)
        self.step_log.waits.note_replayed_error(self.key, error)
        self._note_failure()
        # The task has not caught this error before, so track whether it does now.
        if self.step_log.is_checked and not self.entry.is_final:
            self._add_pending(error)
        else:
            self._errors.add_final(error, self.name)
        raise error

    @unrecorded_clock()
    def _restore_error(self, record: StepRecord) -> BaseException:
        """Rebuild a stored error. During an outage of the codec, the function would get another class, so it stops."""
        try:
            return restore_error_exactly(self._codec, record, self.step_log.missing_classes)
        except CodecOutage as outage:
            pause_at_stored_outcome(self.step_log, self.key, self.name, outage.error)

    # ---- New outcomes --------------------------------------------------------------------------------

    def record_starting(self) -> None:
        """Record that this step or submission may have an effect from now on. Flush the history before it does.

        A later run must then make the same call, or the task pauses. An unchecked history cannot enforce that.
        """
        if self.needs_start_record and self.step_log.is_checked:
            self.needs_start_record, self.has_start_record = False, True
            record, extras = step_record.encode_starting(self.key, self.name), self._extras()
            if not self.is_step:
                extras["is_submission"] = True
            if self.step_log.unrecorded_argument_defaults:
                extras |= stored_defaults.take_argument_extras(self.step_log, record)
            self.step_log.append_record(record, None, False, extras, is_start=True)

    def perform[T](self, effects: Effects[T]) -> Effects[T]:
        """Run the operation's work, record any error, and deliver the outcome in this operation's turn."""
        self._started_ms = self.step_log.now_ms
        try:
            with unrecorded_clock():  # A replay calls neither middleware nor key functions.
                value = yield from effects
        except BaseException as error:
            if self.context.has_tags and isinstance(error, Stopped) and is_in_cleanup_block():
                self.step_log.has_refused_call = True  # A suspension leaves the rest of this block to a later run.
            yield from self.deliver_error(error)
            raise
        # This is a sleep if this run (`_is_sleeping`) or an earlier one (`kind`) recorded it as one. A sleep has no
        # result record, but a replay needs to know when it ended relative to other operations. Unless the history
        # already shows its end, that is noted in the next record that the task writes.
        if not self._is_end_recorded and (self._is_sleeping or self.kind is Kind.SLEEP):
            self.step_log.note_end_in_next_record(self.key)
        yield from self.deliver()
        return value

    def append(self, record: bytes, undo: bytes | None = None, *, continues: bool = True, **extras: Any) -> None:
        """Queue an encoded record for storage, adding the fields by which a replay matches it to this operation.

        ``undo`` is an encoded compensation task to store with the record. A new record can count as progress, which
        resets the task's attempt count. Pass ``continues=False`` to prevent that. ``extras`` are further fields.
        """
        self._is_sleeping = record[KIND_OFFSET] == Kind.SLEEP
        if self.step_log.unrecorded_argument_defaults:
            extras |= stored_defaults.take_argument_extras(self.step_log, record)
        if self._last_handler is not None:
            if continues:
                with self.step_log.writer.lock:
                    self.step_log.withheld_progress[self.key] = self._last_handler
                extras["is_withheld"] = True  # This run may end before the function has recovered.
            # Cleanup that succeeds must not give its error new attempts. Cleanup that fails needs them.
            continues = record is self._failure and self.key not in self.step_log.history.attempts[-1].retried
        self.step_log.append_record(record, undo, continues, self._extras() | extras)

    def _extras(self) -> dict[str, Any]:
        """Return the optional fields of this operation's records, by which a replay matches records to calls.

        - ``after`` and ``ordinal``: the previous step's key, and the call's sequence number in this run.
        - ``is_strict``: this release has written the record, which no start record shows.
        - ``is_bare``: the step has neither arguments nor an explicit key.
        - ``resolution``: the call matched no record and paused the task, and an operator then allowed it to run.
        - ``second_key`` and ``sorted_keys``: the fallback keys for finding the record.
        - ``timeout_depth``: which of the nested timeouts around the call cancelled it.
        - ``absorbed_cancellations``: the step's function caught a cancellation and continued.
        - ``is_late``: the call had finished, but was cancelled before the task function received its outcome.
        """
        extras: dict[str, Any] = {"after": self.after, "ordinal": self.ordinal}
        if not self.has_start_record and self.step_log.history.is_strict:
            extras["is_strict"] = True
        if self.is_bare:
            extras["is_bare"] = True
        if self.resolution is not None:
            extras["resolution"] = self.resolution
        if self.second_key:
            extras["second_key"] = self.second_key
        if self._key_choice is not None:
            extras["sorted_keys"] = self._key_choice.sorted_keys
        if self._timeout_depth is not None:
            extras["timeout_depth"] = self._timeout_depth
        if self._absorbed_cancellations is not None:
            extras["absorbed_cancellations"] = self._absorbed_cancellations
        # A cancellation (`_failure`) is being recorded although the history already has the call's outcome.
        if self._is_end_recorded and self._failure is not None:
            extras["is_late"] = True
        return extras

    @property
    def can_deliver_immediately(self) -> bool:
        """Whether the outcome needs no wait in ``deliver``. That is the usual case, without concurrent operations."""
        return self._sequencer.can_deliver_now()

    def deliver(self) -> Effects[None]:
        """Wait until the task function may receive the result or error that this operation has just recorded.

        If the operation is cancelled during this wait, the cancellation is recorded and supersedes the outcome.
        """
        try:
            yield from self._wait(self._sequencer.queue_new_outcome(self))
        except BaseException as error:
            if is_cancellation(error):  # The function never sees the outcome, so a replay must not deliver it either.
                if self._failure is not None and self.step_log.is_checked:
                    # The error (`_failure`) is already stored. This flag makes the record of
                    # the cancellation show that it came after that outcome.
                    self._is_end_recorded = True
                # Forget the error, so that `deliver_error` records the cancellation instead.
                self._failure = None
                yield from self.deliver_error(error)
            raise

    def deliver_error(self, error: BaseException) -> Effects[BaseException]:
        """Record this operation's error or cancellation, and return the exception for the caller to raise.

        This first waits for the operation's turn, and lists the error as unhandled (``_add_pending``). An exception
        that ``_record_failure`` does not record is returned immediately.
        """
        record = self._failure or self._record_failure(error)
        if record is None:
            self._sequencer.abandon(self)
            return error
        if is_cancellation(error):
            yield from self._wait_cancelled(self._sequencer.queue_new_outcome(self))
        else:
            yield from self.deliver()
            # A replay restores the error from its record. Do the same now, so that every run sees the same exception.
            if self.is_step:
                original = error
                error = self._restore_error(step_record.decode(record)).with_traceback(error.__traceback__)
                # The copy can lack attributes, so keep the original for retry predicates such as `retry_on`.
                self._errors.add_original(error, original)
                if self.step_log.blocks is not None:
                    self.step_log.blocks.findings.originals[self.key] = original, error.__traceback__
            self._note_failure()
        self._add_pending(error, b"" if self._stores_at_once(error) else record)
        return error

    def _note_failure(self) -> None:
        if self.step_log.unwinding is not None:
            self.step_log.unwinding.note_failure(self)

    def _stores_at_once(self, error: BaseException) -> bool:
        """Return whether an error is stored when it occurs, instead of when the task function has handled it."""
        # An unhandled conflict pauses the task, and each try must submit again without growing the history.
        return self.step_log.is_checked and (self.is_step or not is_key_conflict(error))

    @property
    def _is_recording(self) -> bool:
        """Whether errors should be recorded. They are not while the run is being cancelled, suspended or paused."""
        return not (self.context.cancelled or self._sequencer.is_stopped or self.step_log.is_stopping)

    @unrecorded_clock()
    def _record_failure(self, error: BaseException) -> bytes | None:
        """Record that this operation raised an error or was cancelled, and return the encoded record.

        A checked history stores the record now. An unchecked one stores it later, and only if the task
        function catches the error. For now it only notes that the operation has ended. Either way, a replay learns when
        the operation ended relative to concurrent operations.

        Return None, and record nothing, for an exception that only interrupts the operation. Examples are the worker
        stopping the task and a failed write to the history.
        """
        step_log = self.step_log
        if not self._is_recording or error is step_log.writer.failure or step_log.is_rehearsal or self.awaits_ending:
            return None
        if any(isinstance(part, (Stopped, GeneratorExit)) for part in parts_of(error)):
            return None
        if is_cancellation(error):
            self._timeout_depth = expired_timeout_depth()
            record = step_record.encode_cut(self.key, self.name, self.elapsed_ms)
        # The operation never started, so the error is not its outcome.
        elif self._started_ms is None:
            return None
        else:
            _outcome, body = outcome_of_error(error)
            # The error's type, message and traceback, as they would be reported for a failed attempt.
            fields = (
                body[FAIL_ERROR] if body.__class__ is list else [type(error).__qualname__, error_message(error), ""]
            )
            # The exception object itself, from which a replay rebuilds it.
            packed = pack_error(self._codec, error)
            details = describe_error(self._codec, error, packed) if self.is_step else ()
            record = step_record.encode_error(self.key, self.name, self.elapsed_ms, fields, packed.form, details)
        # Keep the record, so that `deliver_error` does not record the same error again.
        self._failure = record
        if self._stores_at_once(error):
            # Unless the task handles the error, its next attempt runs this operation again.
            self._errors.unhandled_keys[self.key] = None
            # A failure is not progress, so it must not reset the task's attempt count.
            self.append(record, continues=False, **self._outcome_extras())
        else:
            step_log.note_end_in_next_record(self.key, has_failed=True)
        return record

    def _add_pending(self, error: BaseException, record: bytes = b"") -> None:
        """Add an error that this operation raises to the list of errors that the task function has not handled yet.

        The error counts as handled once the function has caught it and starts another operation. ``record`` is appended
        to the step history at that point. Omit ``record`` if nothing remains to be stored.
        """
        if not self.is_step and is_cancellation(error):
            note_cancelled_wait(self.context, self.name)
        log = self.step_log
        details = self.is_step, record, self._extras(), log.is_async or log.is_main_branch()
        with log.writer.lock:
            self._errors.add_pending(self.key, self.name, error, self._branch, *details)
            handled = self._handled_error or self.inherited_error
            if log.is_durable and self.is_step and handled and is_cancellation(handled) and is_failure(error):
                self._errors.note_failed_cleanup(self.key)

    def record_result(self, value: Any, *, bytes_max: int | None = None, **extras: Any) -> Any:
        """Record a result, and return it as deserialized, so that the first run sees the same value as a replay.

        ``extras`` are further fields of the record. Raises ``StepFailed`` if the result cannot be serialized, or if it
        exceeds ``bytes_max``.
        """
        hint, data = self._hint, None
        try:
            # Turn a generator or similar iterable into a list, which can be serialized.
            value = materialize(value, self._iterable_type)
            if self.context.check_programs is not None:
                self.context.check_programs()
            # If the declared result type is None or `Any`, None is stored as no data at all.
            if value is None and hint in _NONE_HINTS:
                content_type, data = "", None
            else:
                write = partial(encode, self._result_codec)
                with passing_on():
                    content_type, data = call_coercing(write, value, hint, standardize_step_result)[1]
                if bytes_max is not None and len(data) > bytes_max:
                    raise InvalidRequest(f"it is larger than {bytes_max:,} bytes")
            is_exact = value.__class__ is hint and hint in _EXACT_TYPES and self._result_codec.__class__ is JsonCodec
            stored_value = value if is_exact else self._decode_result(content_type, data)
        except InvalidRequest as error:
            raise StepFailed(invalid_result_message(f"step {self.name}", error)) from error
        except Exception as error:  # A custom codec can raise anything.
            if data is None:
                raise
            # Only the decoding has failed. Keep the result, so that the work is not repeated.
            self._write_result(content_type, data, extras)
            pause_at_stored_outcome(self.step_log, self.key, self.name, error)
        if not is_exact:
            extras |= stored_defaults.to_extras(self.step_log, self._result_codec, stored_value, data)
        self._write_result(content_type, data, extras)
        return stored_value

    def _write_result(self, content_type: str, data: bytes | None, extras: dict[str, Any]) -> None:
        record = step_record.encode_result(self.key, self.name, self.elapsed_ms, content_type, data)
        if self._errors.readings and self.is_step and self.name != step_record.READING_NAME:
            self.step_log.keep_readings()  # The step may have received a time while it was running.
        extras |= self._outcome_extras()
        # Replacing a rejected result is not progress, or a task whose results are always rejected would never fail.
        self.append(record, continues=self.key not in self.step_log.history.rejected_results, **extras)
        self._is_end_recorded = True

    def _outcome_extras(self) -> dict[str, Any]:
        """Return further fields for the record of the result, error or cancellation."""
        return {}

    def _decode_result(self, content_type: str, data: bytes | None) -> Any:
        return None if data is None else decode(self._result_codec, content_type, data, self._hint)

    def declare_undo(self, undo: object) -> None:
        """Show a dry run which task the current code uses as a compensation. That task may belong to another app."""
        if self.step_log.is_dry_run and isinstance(undo, NodeTask):
            self.step_log.declared_undos[undo.name, undo.queue] = undo

    def record_compensation(
        self, key: bytes, name: str, step_id: str, undo: TaskSpec, app: AppInterface, **extras: Any
    ) -> None:
        """Record that a step or child task is starting, together with ``undo``, the task that compensates for it.

        For a step, ``key`` is this operation's own key. If this operation submits a workflow, this method is instead
        called for each child task that has a compensation. ``key`` then identifies the child, and the record names this
        operation as its parent.

        The compensation sees ``step_id`` as its ``current().step_id``. ``app`` is the app that declares it.
        ``extras`` are further fields of the record.
        """
        if undo.retry is None:
            undo = attrs.evolve(undo, retry=UNDO_RETRY)
        headers = {**(undo.headers or {}), STEP_HEADER: step_id}
        # Every replay computes the same ID for the compensation. The ID starts with the calling task's timestamp, so
        # that listings show the two tasks together.
        earlier_count = len(self.step_log.history.undo_keys.get(key, ()))
        label = b"undo %d" % earlier_count if earlier_count else b"undo"
        undo_id = id_with_same_time(self.context.id_bytes, digest(self.context.id_seed, key, label))
        is_this_step = key == self.key
        parent_key = b"" if is_this_step else self.key
        # `self.append` adds the fields by which a replay matches a record to a call. A child's record needs none.
        append = self.append if is_this_step else self.step_log.append
        with unrecorded(self.step_id()):
            encoded_undo = gate_of(app).admit_deferred(attrs.evolve(undo, headers=headers), undo_id, Route.COMPENSATION)
        append(
            step_record.encode_begun(key, name, undo_id, parent_key),
            encoded_undo,
            continues=not earlier_count,  # Starting a step again is not progress.
            **extras,
        )

    @property
    def elapsed_ms(self) -> int:
        """The time since the operation, or its latest try, started."""
        return 0 if self._started_ms is None else self.step_log.now_ms - self._started_ms


def id_with_same_time(task_id: bytes, key: bytes) -> bytes:
    """Return an ID with the timestamp of ``task_id`` and the rest of ``key``.

    Tasks are listed in ID order, so this keeps a derived task next to its parent.
    """
    # The first 6 bytes of a task ID are its timestamp. `key` is a hash that makes the new ID unique.
    return task_id[:6] + key[6:]


# ---- Old readings of the clock -----------------------------------------------------------------------
# Replays histories in which 0.10.0 stored the readings of ``now()`` that middleware or another callback made.


_KEY_PREFIX: Final = READING_NAME.encode() + b"\0"


def skip_callback_readings(step_log: StepLog, operation: Entry) -> None:
    """Match the readings that were stored during an operation, so that later calls get the keys that they had then."""
    if (
        not step_log.history.has_old_readings or current_loop_library()
    ):  # On an event loop, such a call raised an error.
        return
    while True:
        first_key = digest(_KEY_PREFIX, PREVIOUS_STEP_KEY.get())
        key = occurrence_key(first_key, step_log.peek_call_count(first_key))
        reading = step_log.sequencer.matcher.unmatched.get(key)
        if reading is None or reading.position > operation.position:
            return
        if reading.step.ordinal <= operation.first_record.ordinal:
            return
        step_log.count_call(first_key, None)
        step_log.look_up(key)
        PREVIOUS_STEP_KEY.set(key)
