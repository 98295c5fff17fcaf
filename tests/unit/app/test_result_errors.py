"""The exceptions that ``result()`` raises for each final state."""

from typing import Any

import pytest

from tq import RemoteError
from tq.app.handle import outcome_error
from tq.client.models import TaskInfo
from tq.errors import TaskCancelled, TaskExpired, TaskFailed, TaskSkipped

TRACE = 'Traceback (most recent call last):\n  File "mail.py", line 3, in send\nValueError: no such mailbox\n'


def info(state: str, **fields: Any) -> TaskInfo:
    return TaskInfo(id="0192", type="mail.send", queue="default", state=state, priority=150, **fields)


def test_completed_task_has_no_error() -> None:
    assert outcome_error(info("completed")) is None


@pytest.mark.parametrize(
    ("state", "cls", "text"),
    [
        ("cancelled", TaskCancelled, "task 0192 (mail.send) was cancelled"),
        ("expired", TaskExpired, "task 0192 (mail.send) expired: it did not start in time"),
        ("skipped", TaskSkipped, "task 0192 (mail.send) was skipped"),
    ],
)
def test_other_final_states_have_their_own_errors(state: str, cls: type[Exception], text: str) -> None:
    error = outcome_error(info(state))
    assert type(error) is cls
    assert str(error) == text
    assert error.detail["state"] == state


def test_task_failed_includes_all_details() -> None:
    error = outcome_error(
        info("dead", attempt=5, crashes=1, reason="failed", error=("ValueError", "no such mailbox", TRACE))
    )
    assert isinstance(error, TaskFailed)
    text = str(error)
    assert text.startswith(
        "task 0192 (mail.send) failed after 5 attempts and 1 crash: failed\nValueError: no such mailbox\n"
    )
    assert '  File "mail.py", line 3, in send' in text
    assert error.detail == {
        "id": "0192",
        "type": "mail.send",
        "state": "dead",
        "reason": "failed",
        "error_type": "ValueError",
        "error_message": "no such mailbox",
        "traceback": TRACE,
    }
    remote = error.remote
    assert isinstance(remote, RemoteError)
    assert (remote.type, remote.message, remote.traceback, str(remote)) == (
        "ValueError",
        "no such mailbox",
        TRACE,
        "ValueError: no such mailbox",
    )


def test_task_failed_without_a_handler_error() -> None:
    error = outcome_error(info("dead", attempt=1, reason="poison"))
    assert isinstance(error, TaskFailed)
    assert str(error) == "task 0192 (mail.send) failed after 1 attempt: its workers crashed too often"
    assert error.remote == RemoteError("WorkerLost", "its worker was lost repeatedly while it ran", "")


@pytest.mark.parametrize(
    ("state", "reason", "type"),
    [
        ("dead", "poison", "WorkerLost"),
        ("dead", "deadline", "DeadlinePassed"),
        ("expired", None, "TaskExpired"),
        ("cancelled", None, "TaskCancelled"),
        ("skipped", "unmet", "TaskSkipped"),
    ],
)
def test_every_final_state_has_a_remote_error(state: str, reason: str | None, type: str) -> None:
    error = outcome_error(info(state, reason=reason))
    assert error is not None
    assert isinstance(error.remote, RemoteError)
    assert error.remote.type == type
    assert error.remote.message
