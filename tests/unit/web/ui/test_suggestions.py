"""The actions that the web UI suggests."""

from typing import Any

import pytest

from tq.client.models import WorkerInfo
from tq.web.ui.suggestions import suggest_actions, suggest_first_submission


def worker(types: tuple[str, ...], queues: tuple[str, ...]) -> WorkerInfo:
    return WorkerInfo("w", "w", types, queues, 0, None, None, False, {}, {})


TASK = {"type": "pdf", "queue": "print", "reason": None}


@pytest.mark.parametrize(
    ("facts", "expected", "command"),
    [
        ({"state": "pending", "paused": {"by": "ann"}, "has_worker": False}, "Resume", "tq queues resume print"),
        ({"state": "pending", "has_worker": False}, "a handler for pdf", "tq worker MODULE --queues print"),
        ({"state": "pending", "has_worker": True, "ahead": 3}, "add workers", "tq worker MODULE --concurrency N"),
        ({"state": "pending", "limit": {"name": "order_key", "held_by": ["x"]}}, "order key", "tq explain x"),
        ({"state": "pending", "ahead": 3, "limit": {"name": "rate"}}, "rate limit", "tq queues set print --rate RATE"),
        ({"state": "dead", "reason": "poison"}, "worker log", ""),
        ({"state": "cancelled", "is_undone": True, "refused_undos": [["u", "refund", "full"]]}, "refund", ""),
    ],
)
def test_blocked_or_dead_task_gets_a_suggestion(facts: dict[str, Any], expected: str, command: str) -> None:
    (suggested,) = suggest_actions({**TASK, **facts}, ())
    assert expected in suggested.text
    assert suggested.command == command


@pytest.mark.parametrize("state", ["running", "completed", "scheduled"])
def test_healthy_task_gets_no_suggestion(state: str) -> None:
    assert suggest_actions({**TASK, "state": state}, ()) == []


def test_misspelled_type_is_suggested_first() -> None:
    suggested = suggest_actions({**TASK, "state": "pending", "has_worker": False}, [worker(("make.pdf",), ("print",))])
    assert "make.pdf" in suggested[0].text


def test_first_submission_uses_a_type_that_a_worker_runs() -> None:
    assert (
        suggest_first_submission(None)
        == suggest_first_submission([worker(("fail", "echo"), ())])
        == "tq submit --type echo --payload hello --wait"
    )
    celery = worker(("celery.map", "message", "shop.add"), ())
    assert suggest_first_submission([celery]) == "python -c 'from shop import add; add.delay()'"
    assert "--type own" in suggest_first_submission([celery, worker(("own",), ())])
    command = suggest_first_submission([worker(("shop.b",), ()), worker(("shop.a b",), ())])
    assert command == """tq submit --type 'shop.a b' --payload '{"ARGUMENT": "VALUE"}' --wait"""
