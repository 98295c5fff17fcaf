"""The exact wording of the HTTP API's errors and of the web UI's suggestions."""

from collections.abc import Callable
from typing import Any

import pytest
from syrupy.assertion import SnapshotAssertion

from tq.errors import TqError
from tq.web.api.routes import OPERATIONS_BY_NAME
from tq.web.csrf import CsrfGuard
from tq.web.ui.suggestions import suggest_actions

TASK_ID = "01a29d3e7d6b7d9884a28a4896e2ea61"
INVALID_REQUESTS: list[tuple[str, dict[str, str], dict[str, list[str]], Any]] = [
    ("get_task", {"id": "z" * 32}, {}, None),
    ("get_task", {"id": TASK_ID}, {"wait": ["1", "2"]}, None),
    ("get_task", {"id": TASK_ID}, {"timeout": ["1"]}, None),
    ("get_task", {"id": TASK_ID}, {}, {}),
    ("list_tasks", {}, {"limit": ["0"]}, None),
    ("cancel_tasks", {}, {}, {}),
    ("cancel_tasks", {}, {"queue": ["mail"]}, None),
    ("submit_tasks", {}, {}, "mail"),
    ("submit_tasks", {}, {}, {}),
    ("submit_tasks", {}, {}, {"type": " mail"}),
    ("submit_tasks", {}, {}, {"type": "mail", "tags": "a"}),
    ("submit_tasks", {}, {}, {"type": "mail", "delay": 1, "not_before": 1}),
    ("submit_tasks", {}, {}, {"type": "mail", "rate": "1/s"}),
]


def capture_error(action: Callable[..., object], *arguments: Any) -> str:
    with pytest.raises(TqError) as raised:
        action(*arguments)
    return f"{raised.value.code}: {raised.value.message}"


def test_invalid_request_messages(snapshot: SnapshotAssertion) -> None:
    assert [
        capture_error(OPERATIONS_BY_NAME[name].parse_request, *request) for name, *request in INVALID_REQUESTS
    ] == snapshot


def test_cross_site_request_messages(snapshot: SnapshotAssertion) -> None:
    requests = [{"host": "other.example"}, {"host": "localhost", "origin": "http://other.example"}]
    assert [capture_error(CsrfGuard(()).check, "POST", headers) for headers in requests] == snapshot


def test_task_suggestions(snapshot: SnapshotAssertion) -> None:
    cases: list[dict[str, Any]] = [
        {"state": "pending", "paused": {"by": "ann"}},
        {"state": "pending", "has_worker": False},
        {"state": "pending", "ahead": 3},
        {"state": "dead", "is_undone": True, "refused_undos": [["id", "refund", "full"]]},
        *({"state": "dead", "reason": reason} for reason in ("poison", "deadline", "permanent", "unmet")),
    ]
    suggestions = [item for facts in cases for item in suggest_actions({"type": "pdf", "queue": "print", **facts}, ())]
    assert [item.text for item in suggestions] == snapshot
