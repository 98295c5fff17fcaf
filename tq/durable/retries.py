"""Decides whether an error is retried, and implements ``Context.will_retry``.

Time passes between a call of ``will_retry`` and the end of the attempt, and steps can reset the attempt count
meanwhile. An answer is therefore a *decision*, to which ``apply_decision`` makes the outcome for that error conform.

A durable function can branch on an answer, so its history stores each one. A replay receives the stored answer only
while it has further records to match. At the end of the history, the question is about the current attempt again.
If an attempt fails with an error for which it has received True, the next attempt asks again too.
"""

import math
from typing import Any, Final

from tq import limits
from tq.attempt.backoff import Backoff, Decision, Delays
from tq.attempt.outcomes import PermanenceCheck, outcome_of_error
from tq.attempt.programming_errors import is_programming_error, is_wrong_call, list_wrapped_errors
from tq.durable.context import DurableContext, count_attempt, has_made_progress, has_used_attempts
from tq.durable.operations.keys import digest, occurrence_key
from tq.model import step_record
from tq.model.enums import FAIL, HOOK_HEADER, STEP_HEADER
from tq.model.reports import FailureFacts
from tq.protocol.outcomes import AttemptOutcome, FailureBody
from tq.util.error_chain import find_cause_ids
from tq.util.event_loop import current_loop_task
from tq.util.running_task import CURRENT_STEP, is_in_durable_function
from tq.verdicts import parts_of
lazy from tq.durable.operations.step_tries import NEXT_TRY
lazy from tq.durable.replay.branches import PREVIOUS_STEP_KEY
lazy from tq.durable.replay.step_log import StepLog

DECISIONS_MAX: Final = 64  # Per attempt. Each keeps an exception and its frames alive.
START_MARGIN_MS: Final = 1_000  # A promised retry is due this long before the deadline, if enough time is left.
_REJECTED_CALL: Final = FailureFacts("tq rejected a call in the task's code")
_BROKEN_CLEANUP: Final = FailureFacts("the cleanup keeps raising a programming error")
_ANNOUNCED: Final = FailureFacts("`will_retry` returned False for this error")
_RETRIED: Final = (Decision.PROMISED, Decision.BEFORE_NEXT_RUN)


# ---- Outcomes ----


def outcome_of_attempt(
    error: BaseException, context: DurableContext, give_up_on: PermanenceCheck | None
) -> AttemptOutcome:
    """Return the outcome for an exception that ends the attempt of a task without a step history."""
    outcome = classify_error(error, context, give_up_on)
    if outcome.kind != FAIL:
        return outcome
    return AttemptOutcome(FAIL, apply_decision(context, error, FailureBody.decode(outcome.body)).encode())


def classify_error(error: BaseException, context: DurableContext, give_up_on: PermanenceCheck | None) -> AttemptOutcome:
    """Return the outcome that follows from the kind of the exception."""
    outcome = outcome_of_error(error, give_up_on)
    if outcome.kind != FAIL or (facts := _find_futility(context, list_wrapped_errors(error))) is None:
        return outcome
    failure = FailureBody.decode(outcome.body)
    if failure.is_permanent:
        return outcome
    return AttemptOutcome(FAIL, failure._replace(is_permanent=True, is_unmet=False, facts=facts).encode())


def _find_futility(context: DurableContext, errors: list[BaseException]) -> FailureFacts | None:
    """Return why these errors are final although the task's options would retry them, or None."""
    if context.step_log is not None and context.step_log.is_unwinding:
        # An inner block often uses a variable that the cancellation has left unbound, and the outer ones would wait.
        is_late = count_attempt(context) >= limits.ATTEMPTS_SHORT
        return _BROKEN_CLEANUP if is_late and any(map(is_programming_error, errors)) else None
    if HOOK_HEADER in context.headers or STEP_HEADER in context.headers:  # These must outlast a bad deploy.
        return None
    return _REJECTED_CALL if any(map(is_wrong_call, errors)) else None


def apply_decision(context: DurableContext, error: BaseException, failure: FailureBody) -> FailureBody:
    """Return the failure to report, so that the broker does what ``will_retry`` has returned for this error."""
    if context.step_log is not None:
        _expire_answers(context.step_log, error)
    if failure.is_permanent or has_used_attempts(context):
        return failure
    decision, backoff = _find_decision(context, error), context.side_state.backoff
    if decision is Decision.FINAL:
        facts = _ANNOUNCED._replace(is_replayed=bool(failure.facts and failure.facts.is_replayed))
        return failure._replace(is_permanent=True, retry_after_ms=None, is_unmet=False, facts=facts)
    if backoff is None:
        return failure
    if backoff.next_run is not None:
        is_last = _misses_next_run(context, failure) if decision is None else decision is Decision.AFTER_NEXT_RUN
        failure = failure._replace(is_last=is_last)
    if backoff.deadline is None:
        return failure
    delays, left_ms = _find_delays(context, backoff, failure), max(0, backoff.ms_until(backoff.deadline))
    latest_ms = left_ms - min(START_MARGIN_MS, left_ms / 2)
    if decision is Decision.PROMISED and delays.longest > latest_ms:
        return failure._replace(retry_after_ms=math.floor(min(delays.nominal, latest_ms)))
    if decision is Decision.AFTER_DEADLINE and delays.shortest < left_ms + START_MARGIN_MS:
        return failure._replace(retry_after_ms=min(math.ceil(left_ms + START_MARGIN_MS), limits.DURATION_MS_MAX))
    return failure


def ends_at_final_error(context: DurableContext, error: BaseException) -> bool:
    """Return whether the task's default attempts end, because this run has only replayed its way to a stored error.

    Hours of further attempts would look like a recovery in progress, and would keep the task's keys. The first few are
    made, so that code that counts its attempts still reaches its fallback. Other tasks than durable ones may have
    effects outside steps, which a retry can still change. An unwinding task ends immediately.
    """
    step_log = context.step_log
    if step_log is None or not step_log.is_durable:
        return False
    with step_log.writer.lock:
        if step_log.is_unwinding:
            return step_log.errors.is_only_final(error)
        if not context.side_state.ends_at_final_errors:
            return False
        return step_log.has_only_replayed and step_log.errors.is_only_final(error)


# ---- Questions ----


def will_retry(context: DurableContext, error: BaseException) -> bool:
    """Implement ``Context.will_retry``."""
    if _is_returning(context):
        return True
    log = context.step_log
    if log is None:
        return _decide(context, error)
    if CURRENT_STEP.get() is not None and (find_backoff := NEXT_TRY.get()) is not None:
        backoff_ms, backoff = find_backoff(error), context.side_state.backoff
        if backoff_ms is not None:
            return backoff is None or backoff_ms < backoff.ms_until(backoff.deadline)
    if not (is_in_durable_function() and log.is_durable):
        return _decide(context, error)
    log.release_progress(error)
    return _recall_or_decide(context, log, error)


def may_resume(context: DurableContext, error: BaseException) -> bool:
    """Return whether the task's ``finally`` blocks stay open for this error. The deadline closes them itself."""
    if _is_returning(context):
        return True
    failure = _find_failure(context, error)
    if failure is None:
        return True
    if _is_final(context, error, failure):
        return False
    decision, backoff = _find_decision(context, error), context.side_state.backoff
    if decision is None and backoff is not None and backoff.next_run is not None:
        decision = Decision.AFTER_NEXT_RUN if _misses_next_run(context, failure) else Decision.BEFORE_NEXT_RUN
        _note_decision(context, error, decision)
    return decision not in (Decision.FINAL, Decision.AFTER_NEXT_RUN)


def _is_returning(context: DurableContext) -> bool:
    """Return whether the task is being suspended, paused or returned, and so runs again whatever it raises."""
    return (context.step_log is not None and context.step_log.is_stopping) or context.side_state.is_returned


def _decide(context: DurableContext, error: BaseException) -> bool:
    log = context.step_log
    if log is not None and log.size.compensations and _pauses_saga(context, error):
        return True
    failure = _find_failure(context, error)
    if failure is None:
        return True
    decision, backoff = _find_decision(context, error), context.side_state.backoff
    if _is_final(context, error, failure):
        decision = Decision.FINAL
    elif decision is None and _misses_next_run(context, failure):
        decision = Decision.AFTER_NEXT_RUN
    elif decision in (None, Decision.BEFORE_NEXT_RUN):
        is_late = backoff and _find_delays(context, backoff, failure).shortest >= backoff.ms_until(backoff.deadline)
        decision = Decision.AFTER_DEADLINE if is_late else Decision.PROMISED
    assert decision is not None
    _note_decision(context, error, decision)
    return decision is Decision.PROMISED


def _pauses_saga(context: DurableContext, error: BaseException) -> bool:
    is_bug = any(map(is_programming_error, list_wrapped_errors(error)))
    return is_bug and not (context.give_up_on and context.give_up_on(_original_of(context, error)))


def _find_failure(context: DurableContext, error: BaseException) -> FailureBody | None:
    """Return the failure for this error, or None if the error only postpones the task."""
    kind, body = classify_error(_original_of(context, error), context, context.give_up_on)
    return FailureBody.decode(body) if kind == FAIL else None


def _is_final(context: DurableContext, error: BaseException, failure: FailureBody) -> bool:
    log = context.step_log
    # A retry would only raise the error of an awaited task, of an expired wait or of a finished step again.
    is_repeated = log is not None and (
        log.waits.is_from_waits(error) or log.errors.has_expired_wait(error) or ends_at_final_error(context, error)
    )
    return failure.is_permanent or is_repeated or has_used_attempts(context)


def _misses_next_run(context: DurableContext, failure: FailureBody) -> bool:
    """Return whether a scheduled run must end. ``tq/statemachine/schedules/next_run.py`` has the broker's side."""
    backoff, log = context.side_state.backoff, context.step_log
    if backoff is None or backoff.next_run is None or has_made_progress(context):
        return False
    if log is not None and log.size.compensations:
        return False
    return _find_delays(context, backoff, failure).longest >= backoff.ms_until(backoff.next_run)


def _find_delays(context: DurableContext, backoff: Backoff, failure: FailureBody) -> Delays:
    return backoff.delays(count_attempt(context), failure.retry_after_ms)


# ---- Decisions ----


def _original_of(context: DurableContext, error: BaseException) -> BaseException:
    return error if context.step_log is None else context.step_log.errors.original_of(error)


def _note_decision(context: DurableContext, error: BaseException, decision: Decision) -> None:
    state = context.side_state
    noted = [(each, decision) for each in (error, _original_of(context, error))]
    state.retry_decisions = (*noted, *state.retry_decisions[:DECISIONS_MAX])


def _find_decision(context: DurableContext, error: BaseException) -> Decision | None:
    """Return the latest decision about an error or a member of its group. A retry also covers a wrapping error."""
    if not (decisions := context.side_state.retry_decisions):
        return None
    own_ids = {id(error), *[id(_original_of(context, part)) for part in parts_of(error)], *map(id, parts_of(error))}
    cause_ids = find_cause_ids(error, includes_contexts=False)
    for decided, decision in decisions:
        if id(decided) in own_ids or (decision in _RETRIED and id(decided) in cause_ids):
            return decision
    return None


def _recall_or_decide(context: DurableContext, log: StepLog, error: BaseException) -> bool:
    """Return the answer that an earlier run has continued with. Otherwise decide, and store the answer."""
    history = log.history
    with log.writer.lock:
        # Counting calls per preceding step keeps the keys stable if a deploy adds a call elsewhere.
        key = digest(b"will_retry\0", PREVIOUS_STEP_KEY.get())
        key = occurrence_key(key, log.count_call(key, None))
        stored = history.find_retry_answer(key, log.sequencer.matcher.attempt_history)
        is_replayed = log.is_rerun
    if stored is not None and is_replayed:
        if not stored and not log.sequencer.is_verifying_code:
            _note_decision(context, error, Decision.FINAL)
        answer = stored
    else:
        answer = _decide(context, error)
    with log.writer.lock:
        if answer:
            promised = log.errors.promised
            promised[key] = error
            if not log.is_main_branch() and hasattr(task := current_loop_task(), "done"):
                log.promised_branches[key] = task
            if len(promised) > DECISIONS_MAX:
                log.promised_branches.pop(oldest := next(iter(promised)), None)
                del promised[oldest]
        is_open = not (log.is_closed or log.sequencer.is_stopped or log.sequencer.is_verifying_code)
        if answer != stored and is_open and not context.cancelled:
            log.append_answer(step_record.encode_retry_answer(key, answer))
    return answer


def _expire_answers(log: StepLog, error: BaseException) -> None:
    """Have the next attempt repeat the calls of ``will_retry`` that have promised a retry for this error."""
    with log.writer.lock:
        errors = log.errors
        # A step that fails in `except` has the handled error as its context, although the function has moved on.
        cause_ids = find_cause_ids(error, includes_contexts=not errors.pending, includes_suppressed=not errors.pending)
        for key, promised in errors.promised.items():
            if id(promised) in cause_ids or _may_raise(log.promised_branches.get(key), promised):
                errors.unhandled_keys[key] = None
        errors.promised.clear()  # The tracebacks keep the function's locals alive.
        log.promised_branches.clear()


def _may_raise(task: Any, error: BaseException) -> bool:
    """Return whether an asyncio task has raised an error, or was cut off. ``gather`` passes on only the first error."""
    if task is None:
        return False
    if not task.done() or task.cancelled():
        return True
    return (raised := task.exception()) is not None and id(error) in find_cause_ids(raised)
