"""The formatting filters of the templates."""

from typing import Any

import pytest

from tq.client.models import TaskInfo
from tq.client.operations.api_keys import Change
from tq.diagnosis.findings import Problem
from tq.model.enums import Reason
from tq.system import RealClock
from tq.web.ui.render import (
    REASONS,
    Renderer,
    describe_audit_action,
    describe_audit_details,
    format_throughput,
    mark_inline_code,
    strip_port,
    summarize_task,
)

ID = "01a29d3e7d6b7d9884a28a4896e2ea61"


@pytest.mark.parametrize(
    ("number", "expected"),
    [
        (None, ""),
        (0, ""),
        (1 / 60, "1<small>/min</small>"),
        (0.5, "0.5<small>/s</small>"),
        (1234.5, "1,234<small>/s</small>"),
    ],
)
def test_low_rate_is_shown_per_minute(number: float | None, expected: str) -> None:
    assert format_throughput(number) == expected


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({"queue": "mail", "paused": True, "reason": "away"}, "mail, away"),
        ({"key": "h2G5", "name": "deploy", "permissions": ["read", "submit"], "queues": []}, "deploy, read, submit"),
    ],
)
def test_audit_details_are_listed(facts: dict[str, Any], expected: str) -> None:
    assert describe_audit_details(Change(1, 0.0, "ann", "", "queue.set", facts, "")) == expected


@pytest.mark.parametrize(
    ("action", "facts", "expected"),
    [
        (
            "queue.set",
            {"queue": "q", "dead_keep_ms": 604_800_000, "max_length": None},
            "q, dead keep 7d, max length reset",
        ),
        ("worker.drain", {"session": ID, "worker": "web-1"}, "web-1"),
        ("tasks.purge", {"created_since_ms": 0}, "created since 1970-01-01 00:00 UTC"),
    ],
)
def test_audit_details_are_readable(action: str, facts: dict[str, Any], expected: str) -> None:
    assert describe_audit_details(Change(1, 0.0, "ann", "", action, facts, "")) == expected


def test_audit_action_distinguishes_pause_and_resume() -> None:
    expected = [
        describe_audit_action(Change(1, 0.0, "ann", "", "queue.set", {"queue": "q", **facts}, "")) for facts in PAUSES
    ]
    assert expected == ["paused queue", "resumed queue", "configured queue"]


PAUSES: list[dict[str, Any]] = [{"paused": True}, {"paused": False}, {"rate": "5/s"}]


@pytest.mark.parametrize(
    ("address", "shown"),
    [("10.0.0.7:4711", "10.0.0.7"), ("10.0.0.7", "10.0.0.7"), ("[::1]:4711", "[::1]"), ("::1", "::1"), ("", "")],
)
def test_an_address_is_shown_without_its_port(address: str, shown: str) -> None:
    assert strip_port(address) == shown


def test_inline_code_is_marked_and_escaped() -> None:
    assert mark_inline_code("<b> run `tq <x>` or `") == "&lt;b&gt; run <code>tq &lt;x&gt;</code> or `"


def test_ids_are_links_and_all_else_stays_text() -> None:
    text = Renderer(RealClock()).link_task_ids(f"<b> waits for task {ID}")
    assert text.startswith("&lt;b&gt; waits for task <a ")
    assert 'href="/tasks/01a29d3e-7d6b-7d98-84a2-8a4896e2ea61"' in text


def test_problem_links_to_its_page() -> None:
    renderer = Renderer(RealClock())
    assert renderer.problem_url(Problem("no_worker", "now", "", "mail")) == "/queues/mail"
    assert renderer.problem_url(Problem("no_worker", "now", "")) == "/workers"


def test_each_reason_without_an_error_has_a_description() -> None:
    with_error = {Reason.NONE, Reason.ATTEMPTS, Reason.PERMANENT, Reason.FUTILE}
    assert set(REASONS) == {reason.name.lower() for reason in Reason if reason not in with_error}
    task = TaskInfo(id="id", type="t", queue="q", state="skipped", priority=150, reason="unmet")
    assert summarize_task(task) == REASONS["unmet"]


# ---- Login page ----
# The sign-in page's advice on where to find a key.


@pytest.mark.parametrize(("brokers", "advice"), [("embedded:/srv/q", "admin.key"), ("b1:7379", "tq keys create")])
def test_page_explains_the_key_without_revealing_the_address(brokers: str, advice: str) -> None:
    unused = dict.fromkeys(("severity", "source", "has_nav", "has_login", "flash", "login_error", "next"))
    page = Renderer(RealClock(), brokers=brokers).render("login.html", **unused)
    assert advice in page
    assert brokers.removeprefix("embedded:") not in page
