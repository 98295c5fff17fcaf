"""Tests for ``tq explain``."""

import json
from typing import Any

import pytest

from tests.unit.cli.fake import FACTS, ID, NOW, FakeClient, run
from tq.client.models import Attempt, Explanation
from tq.diagnosis.tasks import suggest_next_steps
from tq.errors import NotLeader
from tq.model.enums import STATE_NAMES as STATES

FAILED = Attempt(
    "failed", 1, 2048, NOW - 50, NOW - 40, "w1", ("ValueError", "bad\nnews", "Traceback (most recent call last)")
)


def make_explanation(reason_text: str, **facts: Any) -> Explanation:
    return Explanation(reason_text, {**FACTS, **facts})


def lines_of(explanation: Explanation, *args: str, terminal: bool = False) -> list[str]:
    return run(FakeClient(explain=explanation), "explain", ID, *args, terminal=terminal).stdout.splitlines()


@pytest.mark.parametrize("state", STATES)
def test_every_state_has_a_next_step(state: str) -> None:
    steps = suggest_next_steps({**FACTS, "state": state})
    assert steps
    assert all(step[-1] not in ".," for step in steps)


@pytest.mark.parametrize(
    ("facts", "step"),
    [
        ({"state": "pending", "has_worker": False, "queue": "mail"}, "tq worker MODULE --queues mail"),
        ({"state": "pending", "paused": {"by": "x"}, "queue": "mail"}, "tq queues resume mail"),
        ({"state": "pending", "ahead": 7}, "tq queue-depth --watch"),
        ({"state": "pending", "ahead": 0}, "tq workers"),
        ({"state": "pending", "limit": {"name": "concurrency_key", "held_by": ["x"]}}, "tq explain x"),
        ({"state": "pending", "ahead": 7, "limit": {"name": "concurrency"}}, "tq queues set"),
        ({"state": "scheduled", "history": [FAILED]}, f"`tq status {ID} -v`"),
        ({"state": "scheduled"}, f"tq cancel {ID}"),
        ({"state": "waiting", "reason": "asleep"}, "resumes automatically"),
        ({"state": "waiting", "reason": "asleep", "question": "q"}, "`tq complete q JSON`"),
        ({"state": "running"}, f"tq status {ID} --watch"),
        ({"state": "running", "cancelling": True}, "grace period"),
        ({"state": "completed"}, f"`tq status {ID}`"),
        ({"state": "running", "members": {"total": 2}}, f"all members, run `tq cancel {ID}`"),
        ({"state": "dead", "members": {"total": 2}, "failed_members": [["one", "dead"]]}, "tq explain one"),
        ({"state": "dead", "reason": "poison"}, "last log lines"),
        ({"state": "dead", "reason": "attempts", "history": [FAILED]}, f"`tq status {ID} -v`"),
        ({"state": "dead", "reason": "deadline"}, "deadline"),
        ({"state": "dead", "reason": "permanent"}, f"tq retry {ID}"),
        ({"state": "dead", "reason": "futile"}, "resumes where"),
        ({"state": "dead", "reason": "unmet"}, "retries that dependency"),
        ({"state": "cancelled"}, f"tq retry {ID}"),
        ({"state": "cancelled", "is_undone": True}, f"`tq run-again {ID}`"),
        ({"state": "dead", "is_undone": True, "run_again_by": "heir"}, "tq explain heir"),
        ({"state": "dead", "is_undone": True, "refused_undos": [["u", "refund", "full"]]}, "compensation refund"),
        ({"state": "expired"}, f"tq retry {ID}"),
    ],
)
def test_advice_matches_the_tasks_state(facts: dict[str, Any], step: str) -> None:
    lines = lines_of(make_explanation("so it is", **facts))
    assert any(line.startswith("next: ") and step in line for line in lines), lines


def test_similar_queue_is_suggested_if_no_worker_takes_the_task() -> None:
    """The fake worker takes ``echo`` from the default queue."""
    lines = lines_of(make_explanation("so it is", has_worker=False, queue="defualt"))
    assert "next: the workers that can run echo only serve these queues: default" in lines
    gone = FakeClient(explain=make_explanation("so it is", has_worker=False), workers=NotLeader("no leader"))
    assert run(gone, "explain", ID).exit_code == 0
    client = FakeClient(explain=make_explanation("so it is", has_worker=True))
    run(client, "explain", ID)
    assert [name for name, _args, _fields in client.requests] == ["explain"]


def test_output_for_a_task_in_backoff() -> None:
    explanation = make_explanation(
        "scheduled: attempt 1 of 5 failed and the next one waits; due in 4.0 s", state="scheduled", history=[FAILED]
    )
    assert lines_of(explanation, terminal=True) == [
        "scheduled: attempt 1 of 5 failed and the next one waits; due in 4.0 s",
        "  1970-01-12 13:45:40Z      1m  submitted",
        "  1970-01-12 13:46:00Z     40s  attempt 1 failed on w1 after 10s: ValueError: bad news",
        "",
        f"next: run `tq status {ID} -v` to see the traceback",
        f"next: the task starts automatically when it is due. To cancel it, run `tq cancel {ID}`",
    ]


def test_piped_output_has_full_timestamps() -> None:
    assert lines_of(make_explanation("pending: first in line"))[1] == "  1970-01-12T13:45:40.000Z  submitted"


def test_timeline_lists_every_attempt() -> None:
    history = [
        Attempt("crashed", 1, 1024, NOW - 50, NOW - 45, "w1"),
        Attempt("snoozed", 1, 2048, NOW - 40, NOW - 39, "w2"),
        Attempt("timed_out", 1, 4096, NOW - 30, NOW - 20, "w2", ("TimeoutError", "10 s are over", "")),
        Attempt("stale", 1, 1024, None, NOW - 19, "w1", times=3),
    ]
    explanation = make_explanation(
        "dead: its deadline passed",
        state="dead",
        reason="deadline",
        ended_at=NOW - 1,
        history=history,
        history_dropped=4,
    )
    assert [line.split("Z  ")[1] for line in lines_of(explanation) if line.startswith("  ")] == [
        "submitted",
        "… 4 older attempts are no longer stored",
        "attempt 1 crashed on w1 after 5s",
        "attempt 1 snoozed on w2 after 1s",
        "attempt 1 timed out on w2 after 10s: TimeoutError: 10 s are over",
        "rejected a late result from an earlier attempt on w1 (3 times)",
        "dead (deadline)",
    ]


def test_running_attempt_names_its_worker() -> None:
    explanation = make_explanation("running on w1", state="running", started_at=NOW - 3, attempt=2, worker="w1")
    assert "attempt 2 started on w1" in lines_of(explanation)[2]


def test_verbose_shows_the_facts() -> None:
    assert "ahead\t3" in lines_of(make_explanation("pending: in line", ahead=3), "-v")


def test_json_includes_reason_facts_and_advice() -> None:
    explanation = make_explanation("pending: first in line", ahead=0, has_worker=True)
    shown = json.loads(run(FakeClient(explain=explanation), "explain", ID, "-o", "json").stdout)
    assert shown["why"] == "pending: first in line"
    assert shown["facts"]["ahead"] == 0
    (advice,) = shown["next"]
    assert "free slot" in advice


def test_ids_in_the_explanation_are_hyphenated() -> None:
    assert lines_of(make_explanation(f"waiting: for task {ID.replace('-', '')}"))[0] == f"waiting: for task {ID}"
