"""Helpers that create attempts for executor tests, and record their outcomes."""

import threading
from typing import Any

from tq.protocol.outcomes import AttemptOutcome
from tq.worker.attempts.attempt import RunningAttempt, StopReason
from tq.worker.context import Context
from tq.worker.handlers import Handler, Handlers


def create_context(number: int = 1, type: str = "t", headers: dict[str, str] | None = None) -> Context:
    return Context(number.to_bytes(16, "big"), type, "default", 2, 1, 1_000 + number, None, headers or {})


def create_attempt(handlers: Handlers, type: str, payload: bytes = b"", number: int = 1) -> RunningAttempt:
    handler = handlers.get(type)
    assert isinstance(handler, Handler)
    return RunningAttempt(number.to_bytes(16, "big"), 1_000 + number, payload, handler, create_context(number, type))


def request_stop(attempt: RunningAttempt, reason: StopReason = StopReason.CANCEL) -> None:
    """Do what the core does before it calls ``Executor.stop``."""
    attempt.context.cancel(lost=reason is StopReason.LOST)
    attempt.stop_reason = reason


class OutcomeRecorder:
    """A ``FinishCallback`` that records each outcome with its task's number."""

    def __init__(self) -> None:
        self.outcomes: list[tuple[int, AttemptOutcome]] = []
        self._changed = threading.Condition()

    def __call__(self, attempt: RunningAttempt, outcome: AttemptOutcome) -> None:
        with self._changed:
            self.outcomes.append((attempt.fence - 1_000, outcome))
            self._changed.notify_all()

    def outcome_of(self, number: int) -> Any:
        (outcome,) = [outcome for n, outcome in self.outcomes if n == number]
        return outcome
