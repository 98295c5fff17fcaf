"""The base class of ``Context`` at run time. ``tq.worker.context`` explains why type checkers do not see it."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NoReturn

from tq import limits
from tq.attempt.state import LAZY_INIT_LOCK, AttemptState
from tq.durable.history.rules import LOW_LEVEL_RULE, HistoryRule
from tq.model.enums import RUN_HEADER
from tq.util.running_task import CURRENT_CONTEXT, CURRENT_STEP, OWN_STEP_LOG
from tq.util.units import Seconds
from tq.verdicts import Stopped
lazy from tq.attempt.backoff import Decision
lazy from tq.durable.replay.step_log import StepLog

__all__ = [
    "CURRENT",
    "LOW_LEVEL_RULE",
    "DurableContext",
    "HistoryRule",
    "context_outside_step",
    "count_attempt",
    "has_made_progress",
    "has_used_attempts",
    "is_last_attempt",
    "unrecorded",
]


class DurableContext(AttemptState):
    """An attempt's state together with its step history."""

    __slots__ = ("history_rule", "step_log", "stream_publisher")

    step_log: StepLog | None  # The step history, or None while the task has none.
    stream_publisher: Any  # The app's `StreamPublisher`. Without one, partial results are discarded.
    history_rule: HistoryRule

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
    """Return whether the task has used its attempts, or is handling an error whose retry would block its schedule."""
    decisions = context.side_state.retry_decisions
    is_late = bool(decisions) and decisions[0][1] is Decision.AFTER_NEXT_RUN and not has_made_progress(context)
    return is_late or has_used_attempts(context)


def has_used_attempts(context: DurableContext) -> bool:
    """Return whether a failure of this attempt would use up the task's ``max_attempts``."""
    is_unwinding = context.step_log is not None and context.step_log.is_unwinding
    return count_attempt(context) >= (limits.UNWINDING_ATTEMPTS if is_unwinding else context.max_attempts)


def count_attempt(context: DurableContext) -> int:
    """Return the number of this attempt at the broker, which resets it when the task records progress in its steps."""
    log = context.step_log
    return 1 if (log is not None and log.has_progressed) or context.side_state.has_child_progressed else context.attempt


def has_made_progress(context: DurableContext) -> bool:
    """Return whether the attempt of a scheduled run has completed a step, or has changed its checkpoint."""
    backoff, log = context.side_state.backoff, context.step_log
    if backoff is not None and context.checkpoint_data != backoff.granted_checkpoint:
        return True
    if log is None or count_attempt(context) > 1:
        return False
    # An attempt spans several runs if the task was suspended.
    return not log.has_only_replayed or any(
        entry.has_completed_work for entry in log.history.attempts[-1].required.values()
    )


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
