"""The base class of ``Context`` at run time. ``tq.worker.context`` explains why type checkers do not see it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from operator import attrgetter
from typing import Any, Final, NoReturn

from tq import limits
from tq.attempt.outcomes import PermanenceCheck, outcome_of_error
from tq.attempt.programming_errors import end_at_programming_error
from tq.attempt.state import LAZY_INIT_LOCK, AttemptState
from tq.durable.history.rules import LOW_LEVEL_RULE, HistoryRule
from tq.model.enums import FAIL, RUN_HEADER
from tq.protocol.outcomes import AttemptOutcome, FailureBody
from tq.util.running_task import CURRENT_CONTEXT, CURRENT_STEP, OWN_STEP_LOG
from tq.util.seconds import Seconds
from tq.verdicts import Stopped
lazy from tq.durable.replay.step_log import StepLog

__all__ = [
    "CURRENT",
    "LOW_LEVEL_RULE",
    "DurableContext",
    "HistoryRule",
    "context_outside_step",
    "ends_at_final_error",
    "is_last_attempt",
    "outcome_of_attempt",
    "unrecorded",
    "will_retry",
]


class DurableContext(AttemptState):
    """An attempt's state together with its step history."""

    __slots__ = ("history_rule", "step_log", "stream_publisher")

    step_log: StepLog | None  # The step history, or None while the task has none.
    stream_publisher: Any  # The app's `StreamPublisher`. Without one, partial results are discarded.
    history_rule: HistoryRule

    # The API reference of 0.14.0 lists these names.
    memory = property(attrgetter("step_log"))
    submitted = property(attrgetter("early_submissions"))

    @property
    def id_seed(self) -> bytes:
        """The seed from which the IDs of steps and child tasks are derived.

        A task that continues as new restarts under the same task ID. The seed therefore includes the number of its run
        (``RUN_HEADER``), so that each run gets different IDs.
        """
        return self.id_bytes + self.headers.get(RUN_HEADER, "").encode()

    def stop_with(self, verdict: Exception) -> NoReturn:
        """Interrupt the handler, and end the attempt as if it had raised ``verdict``, whatever it does next."""
        self.verdict = verdict
        if self.step_log is not None:
            self.step_log.sequencer.stop()
        raise Stopped

    def wait_cancelled(self, timeout: Seconds) -> bool:
        if self.step_log is not None and CURRENT_STEP.get() is None:
            self.step_log.cancel_if_due()
        return super().wait_cancelled(timeout)

    wait_cancelled.__doc__ = AttemptState.wait_cancelled.__doc__

    def children_to_cancel(self) -> list[Any] | None:
        """Return the body of the WAIT outcome that lists the tasks to cancel along with this one, or None."""
        return None if self.step_log is None else self.step_log.waits.children_to_cancel()

    def ensure_step_log(self) -> StepLog:
        """Return the task's step history, creating it on first use.

        A branch that an earlier call of the function has left behind gets that call's log, which is closed.
        """
        if self.step_log is not None:
            own: StepLog | None = OWN_STEP_LOG.get()
            return own if own is not None and own.context is self else self.step_log
        with LAZY_INIT_LOCK:
            if self.step_log is None:
                step_log = StepLog(self, None)
                step_log.apply_rule(self.history_rule)
                self.step_log = step_log
            return self.step_log


CURRENT: Final[ContextVar[DurableContext]] = CURRENT_CONTEXT
"""The context of the running attempt."""


def is_last_attempt(context: DurableContext) -> bool:
    """Return whether a failure of this attempt would use up the task's ``max_attempts``.

    A durable task's attempt count is reset when the task records progress in its steps. An attempt that has recorded
    progress therefore counts as attempt 1.
    """
    is_unwinding = context.step_log is not None and context.step_log.is_unwinding
    max_attempts = limits.UNWINDING_ATTEMPTS if is_unwinding else context.max_attempts
    return (1 if _has_progressed(context) else context.attempt) >= max_attempts


def outcome_of_attempt(
    error: BaseException, context: DurableContext, give_up_on: PermanenceCheck | None
) -> AttemptOutcome:
    """Return the outcome for an exception that ends the attempt, according to the task's retry policy."""
    outcome = outcome_of_error(error, give_up_on)
    is_unwinding = context.step_log is not None and context.step_log.is_unwinding
    ends_at_bug = (
        context.attempt >= limits.ATTEMPTS_SHORT if is_unwinding else context.side_state.has_no_attempts_for_bugs
    )
    if ends_at_bug and not _has_progressed(context):
        return end_at_programming_error(outcome, error)
    return outcome


def will_retry(context: DurableContext, error: BaseException) -> bool:
    """Implement ``Context.will_retry``."""
    kind, body = outcome_of_attempt(error, context, context.give_up_on)
    log = context.step_log
    # A task that is being suspended or paused runs again later, whatever it raises.
    if (log is not None and log.is_stopping) or context.side_state.is_returned:
        return True
    # A retry would only raise the error of an awaited task, of an expired wait or of a finished step again.
    is_repeated = log is not None and (
        log.waits.is_from_waits(error) or log.errors.has_expired_wait(error) or ends_at_final_error(context, error)
    )
    return kind != FAIL or not (FailureBody.decode(body).is_permanent or is_repeated or is_last_attempt(context))


def ends_at_final_error(context: DurableContext, error: BaseException) -> bool:
    """Return whether the task's default attempts end, because this run has only replayed its way to a stored error.

    Hours of further attempts would look like a recovery in progress, and would keep the task's keys. The rule is that
    for programming errors, so code that counts its attempts still reaches its fallback. Other tasks than durable ones
    may have effects outside steps, which a retry can still change. An unwinding task ends immediately.
    """
    step_log = context.step_log
    if step_log is None or not step_log.is_durable:
        return False
    with step_log.writer.lock:
        if step_log.is_unwinding:
            return step_log.errors.is_only_final(error)
        if not context.side_state.has_no_attempts_for_bugs:
            return False
        return step_log.has_only_replayed and step_log.errors.is_only_final(error)


def _has_progressed(context: DurableContext) -> bool:
    return (context.step_log is not None and context.step_log.has_progressed) or context.side_state.has_child_progressed


def context_outside_step() -> DurableContext | None:
    """Return the running task's context, or None outside a task or inside a step.

    A step reruns entirely or not at all, so nothing inside a step is recorded separately.
    """
    return None if CURRENT_STEP.get() is not None else CURRENT.get(None)


@contextmanager
def unrecorded(step_id: bytes) -> Iterator[None]:
    """Treat the block as the inside of a step, because a replay does not run it.

    A middleware or log handler may submit a task there. A replay would pause if the step history recorded that.
    """
    token = CURRENT_STEP.set(lambda: step_id)
    try:
        yield
    finally:
        CURRENT_STEP.reset(token)
