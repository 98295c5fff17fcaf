"""Decoding of replies into records."""

import pytest

from tq.client import decode, models
from tq.client.decode import preview_arguments
from tq.client.models import Submitted
from tq.client.specs import TaskSpec, encode
from tq.errors import Conflict, NotFound, to_wire
from tq.model.enums import PROMISE_KEY_HEADER, State
from tq.model.task_options import DISPLAYED_FIELDS
from tq.model.views import AttemptView
from tq.protocol.grants import GrantRow
from tq.statemachine.attempts.history import COMPLETED
from tq.statemachine.views.task_view import TASK_FIELDS

ID = bytes(range(16))
TEXT = "00010203-0405-0607-0809-0a0b0c0d0e0f"
TASK = {
    **dict.fromkeys(DISPLAYED_FIELDS, "n"),
    "id": ID,
    "type": "echo",
    "queue": "default",
    "priority": 150,
    "state": "completed",
    "attempt": 1,
    "attempts_max": 5,
    "crashes": 0,
    "snoozes": 0,
    "stale": 0,
    "fence": 2048,
    "created_ms": 1500,
    "due_ms": None,
    "started_ms": 2000,
    "ended_ms": 3000,
    "expires_ms": None,
    "deadline_ms": 9000,
    "timeout_ms": 250,
    "reason": None,
    "replaced_by": None,
    "cancelling": False,
    "worker": "w",
    "checkpoint_bytes": 3,
    "depends_on": [[ID, "success"]],
    "group": ID,
    "content_type": "text/plain",
    "tags": ["a"],
    "headers": {"n": "v"},
    "payload": b"p",
    "result": b"r",
    "result_content_type": "text/plain",
    "error": ["E", "m", "t"],
    "history_dropped": 0,
    "history": [
        {
            "outcome": COMPLETED,
            "fence": 2048,
            "attempt": 1,
            "started_ms": 2000,
            "ended_ms": 3000,
            "worker": "w",
            "error": None,
            "times": 1,
        }
    ],
}


def test_every_task_field_is_decoded() -> None:
    assert set(TASK) == set(TASK_FIELDS)
    assert set(TASK["history"][0]) == set(AttemptView.__annotations__)  # type: ignore[index]
    info = decode.task_info(TASK, 77)
    assert info.more == {}
    assert all(getattr(info, name) == "n" for name in DISPLAYED_FIELDS)
    assert info.history[0].more == {}
    assert (info.id, info.index, info.fence, info.ended) == (TEXT, 77, 2048, True)
    assert (info.created_at, info.started_at, info.ended_at, info.deadline_at) == (1.5, 2.0, 3.0, 9.0)
    assert info.timeout == 0.25
    assert info.depends_on == ((TEXT, "success"),)
    assert info.group == TEXT
    assert (info.progress, info.progress_known, info.checkpoint_bytes) == (None, True, 3)
    assert info.error == ("E", "m", "t")
    assert info.history[0].started_at == 2.0


def test_promise_preview_shows_its_key() -> None:
    promise = {**TASK, "headers": {PROMISE_KEY_HEADER: "order-17"}}
    assert decode.task_info({**promise, "payload": b"{}"}, 1).arguments == "key='order-17'"
    assert decode.task_info({**promise, "payload": b'{"question": "?"}'}, 1).arguments == "key='order-17', question='?'"


def test_progress_is_decoded() -> None:
    report = {"done": 1.5, "total": None, "note": "n", "at_ms": 2500}
    info = decode.task_info({**TASK, "state": "running", "progress": report, "progress_known": True}, 1)
    assert info.progress == models.Progress(1.5, None, "n", 2.5)
    unknown = decode.task_info({**TASK, "state": "running", "progress": None, "progress_known": False}, 1)
    assert (unknown.progress, unknown.progress_known) == (None, False)


def test_unknown_fields_are_preserved() -> None:
    info = decode.task_info({**TASK, "colour": "red"}, 1)
    assert info.more == {"colour": "red"}


def test_task_without_optional_parts() -> None:
    row = {name: value for name, value in TASK.items() if name not in ("payload", "result", "history", "error")}
    info = decode.task_info({**row, "state": "pending", "fence": 0}, 1)
    assert (info.payload, info.result, info.history, info.error, info.ended) == (None, None, (), None, False)


def test_queues_and_workers_are_decoded() -> None:
    queue = decode.queue_info(
        {
            **dict.fromkeys((state.name.lower() for state in State), 0),
            "name": "mail",
            "pending": {"low": 1, "normal": 2, "high": 3},
            "oldest_ready_ms": 4000,
            "oldest_ready_age_ms": 1500,
        }
    )
    assert (queue.pending_total, queue.oldest_ready_at, queue.oldest_ready_age, queue.more) == (6, 4.0, 1.5, {})
    worker = decode.worker_info(
        {
            "session": ID,
            "name": "w",
            "types": ["echo", " confirms"],
            "queues": ["default"],
            "running": 1,
            "opened_ms": 1000,
            "heard_ms": 2000,
            "draining": False,
            "info": {},
            "stats": {"cpu_percent": 5},
        }
    )
    assert (worker.session, worker.opened_at, worker.heard_at, worker.more) == (TEXT, 1.0, 2.0, {})
    assert worker.types == ("echo",)


@pytest.mark.parametrize(
    ("item", "outcome", "state", "error"),
    [
        (0, "created", "pending", None),
        ([0, 1, ID, None], "created", "scheduled", None),
        ([1, 4, b"o" * 16, None], "duplicate", "completed", None),
        ([2, 3, ID, to_wire(Conflict("taken"))], "conflict", "running", Conflict),
    ],
)
def test_submit_items_are_decoded(item: object, outcome: str, state: str, error: type | None) -> None:
    done = Submitted.of(item, ID)
    assert (done.outcome, done.state) == (outcome, state)
    assert done.error is None if error is None else isinstance(done.error, error)
    assert done.raw_id == (b"o" * 16 if outcome == "duplicate" else ID)


def test_conflict_names_the_existing_task() -> None:
    error = Submitted.of([2, 4, b"o" * 16, to_wire(Conflict("this key is taken"))], ID).error
    assert error is not None
    other_id = models.to_text(b"o" * 16)
    assert error.message == f"this key is taken (existing task: {other_id}, completed)"
    assert error.detail == {"id": other_id, "state": "completed"}


def test_changes_and_events_are_decoded() -> None:
    assert models.Changed.of(ID, [5, None]) == models.Changed(TEXT, "cancelled")
    assert isinstance(models.Changed.of(ID, [None, to_wire(NotFound("no"))]).error, NotFound)
    event = models.TaskEvent.of([9, 2, 4, ID, 1500, "default", "echo", 5, None])
    assert (event.kind, event.position, event.time, event.id) == ("completed", (9, 2), 1.5, TEXT)


def test_grant_exposes_the_submitted_task() -> None:
    raw = encode(TaskSpec("echo", b"p", headers={"a": "b"}, tags=["t"]), ID)
    grant = decode.grant(GrantRow(raw, 2, 1, 4096, 30_000, None, 5000))
    assert (grant.id, grant.type, grant.payload, grant.queue, grant.priority) == (TEXT, "echo", b"p", "default", 150)
    assert (grant.attempt, grant.crashes, grant.fence, grant.lease) == (2, 1, 4096, 30.0)
    assert (grant.timeout, grant.deadline, grant.headers, grant.tags) == (None, 5.0, {"a": "b"}, ("t",))


# ---- Argument preview ----
# Task lists show a payload as the arguments of a call.


@pytest.mark.parametrize(
    ("payload", "preview"),
    [
        (b'{"args": ["ana", 3], "kwargs": {"lang": "en"}}', "'ana', 3, lang='en'"),
        (b'{"args": [1], "kwargs": {}, "n": 2}', "args=[1], kwargs={}, n=2"),
        (b'{"args": "-v", "kwargs": {}}', "args='-v', kwargs={}"),
    ],
)
def test_only_a_django_payload_is_unwrapped(payload, preview):
    assert preview_arguments(payload) == preview
