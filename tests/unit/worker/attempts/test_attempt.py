"""``RunningAttempt`` and ``StopReason``."""

from tests.unit.worker.jobs import create_attempt
from tests.unit.worker.rig import create_handlers
from tq.worker.attempts.attempt import StopReason


def test_new_attempt_has_no_stop_state() -> None:
    attempt = create_attempt(create_handlers(), "t", number=3)
    assert (attempt.stop_reason, attempt.is_finished, attempt.is_abandoned, attempt.executor_handle) == (
        None,
        False,
        False,
        None,
    )
    assert repr(attempt) == "<RunningAttempt t 00000000-0000-0000-0000-000000000003>"


def test_every_stop_reason_has_a_description() -> None:
    assert {reason.name for reason in StopReason} == {"CANCEL", "TIMEOUT", "DEADLINE", "LOST", "QUIT", "SUSPENDED"}
    assert all(reason.value for reason in StopReason)
