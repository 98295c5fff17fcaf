"""A traceback is logged again only if the task's error has changed."""

import pytest

from tq.model.views import AttemptError
from tq.worker.attempts import logged_tracebacks
from tq.worker.attempts.logged_tracebacks import LoggedTracebacks


def error(type_="OSError", message="refused by <Connection at 0x7f01>", line=1):
    return AttemptError(type_, message, f'Traceback:\n  File "shop.py", line {line}, in pay\n{type_}: {message}\n')


def decide(logged, id, attempt, failure):
    return logged.should_log(id, attempt, failure, failure.traceback)


@pytest.mark.parametrize(
    ("id", "attempt", "failure", "is_logged"),
    [
        (b"a", 2, error(), False),
        (b"a", 2, error(message="refused by <Connection at 0x7fe2>"), False),
        (b"a", 2, error(message="card declined"), True),
        (b"a", 2, error(type_="KeyError"), True),
        (b"a", 2, error(line=2), True),
        (b"a", 1, error(), True),
        (b"b", 1, error(), True),
        (b"b", 2, error(), False),
        (b"b", 2, error(line=2), True),
    ],
)
def test_failure_after_a_logged_one(id, attempt, failure, is_logged):
    logged = LoggedTracebacks()
    assert decide(logged, b"a", 1, error())
    assert decide(logged, id, attempt, failure) == is_logged


def test_error_that_returns_is_logged_again():
    logged = LoggedTracebacks()
    assert all(decide(logged, b"a", attempt, error(line=attempt % 2)) for attempt in (1, 2, 3))


def test_outage_with_more_tasks_than_are_remembered(monkeypatch):
    monkeypatch.setattr(logged_tracebacks, "REMEMBERED_MAX", 2)
    logged = LoggedTracebacks()
    decisions = [decide(logged, id, attempt, error()) for attempt in (1, 2) for id in (b"a", b"b", b"c")]
    assert decisions == [True] * 3 + [False] * 3
