"""Tests that a misplaced secret is never stored, and that a leaked one can be revoked by pasting it."""

from typing import Any

import pytest

from tests.unit.broker.authn.guarded import ADMIN, Guarded, create, make_key
from tests.unit.broker.rig import cron_task, task, task_id
from tq.auth import api_keys
from tq.errors import InvalidRequest, NotFound, from_wire
from tq.model import task_spec
from tq.model.enums import Outcome, SubmitOutcome
from tq.protocol import messages as m
from tq.sim.random import SeededRandom
from tq.statemachine import commands

KEY = api_keys.new(SeededRandom(7))
PLAN = {"expression": "@daily", "task": cron_task()}
PLACES: list[tuple[type[m.Message], Any]] = [
    (m.SetQueue, (b"q" * 16, KEY.text, {"paused": True}, "ana")),
    (m.SetQueue, (b"q" * 16, "mail", {"paused": True, "reason": f"see {KEY.text}"}, "ana")),
    (m.SetQueue, (b"q" * 16, "mail", {"paused": True}, KEY.text)),
    (m.ListTasks, ({"tag": KEY.text},)),
    (m.BeginJob, (b"j" * 16, "cancel", {"queue": KEY.text})),
    (m.PurgeTasks, (b"p" * 16, None, {"type": KEY.text})),
    (m.SetCron, (b"c" * 16, KEY.text, "set", {"plan": PLAN})),
    (m.SetCron, (b"c" * 16, "nightly", "set", {"plan": {**PLAN, "task": cron_task(queue=KEY.text)}})),
    (m.SetCron, (b"c" * 16, "nightly", "pause", {"reason": KEY.text})),
    (m.Keys, ("create", {"id": KEY.id, "name": KEY.text, "secret": ["sha256", KEY.hash], "permissions": ["read"]})),
    (m.Audit, (None, {"by": KEY.text})),
    (m.RegisterWorker, (b"s" * 16, KEY.text, ["work"], ["mail"])),
    (m.RegisterWorker, (b"s" * 16, "w", ["work"], [KEY.text])),
    (m.DrainWorker, (KEY.text,)),
    (m.UpdateKeyValues, ([[0, KEY.text, b"value", 1_000]],)),
    (m.Publish, ([[KEY.text, "", b"hello"]],)),
    (m.SubmitTask, ([task(1)], True, [[b"g" * 16, KEY.text, None, [task_id(1)], []]])),
]


@pytest.fixture
def rig() -> Guarded:
    return Guarded()


@pytest.mark.parametrize(("kind", "fields"), PLACES)
def test_names_containing_a_secret_are_rejected(rig: Guarded, kind: type[m.Message], fields: tuple[Any, ...]) -> None:
    admin = rig.connect_with_key(ADMIN)
    index = rig.broker.applied_index
    with pytest.raises(InvalidRequest, match=f"tq keys revoke {KEY.id}") as rejection:
        admin.call(kind, *fields)
    assert KEY.text[-20:] not in f"{rejection.value} {rejection.value.detail}"
    assert rig.broker.applied_index == index, "a log entry was written"


@pytest.mark.parametrize(
    "more",
    [
        {"queue": KEY.text},
        {"type": KEY.text},
        {"tags": (KEY.text,)},
        {"idempotency_key": KEY.text},
        {"headers": (("k", KEY.text),)},
    ],
)
def test_task_may_contain_a_secret_only_in_its_payload(rig: Guarded, more: dict[str, Any]) -> None:
    admin = rig.connect_with_key(ADMIN)
    fields = {"type": "work", "payload": b"about " + KEY.text.encode()}
    visible, other = [
        task_spec.encode(task_spec.Spec(task_id(number), **(fields | more_))) for number, more_ in ((1, {}), (2, more))
    ]
    taken, refused = admin.submit(visible, other).items
    assert (taken, refused[0]) == (0, SubmitOutcome.INVALID)
    assert KEY.id in from_wire(refused[3]).message
    assert admin.get(task_id(1))["payload"] == fields["payload"]


def test_secrets_in_worker_reports_are_masked(rig: Guarded) -> None:
    admin = rig.connect_with_key(ADMIN)
    admin.submit(task(1))
    session = admin.register()
    (grant,) = admin.claim(session, 1)
    error = ["ValueError", f"refused {KEY.text}", f"Traceback: key={KEY.text!r}"]
    admin.report(session, [task_id(1), grant[3], int(Outcome.FAIL), [error, True, None]])
    seen = str(admin.get(task_id(1)))
    assert KEY.text[-20:] not in seen
    assert KEY.id in seen


@pytest.mark.parametrize("change", ["revoke", "rotate"])
def test_leaked_key_is_revoked_by_pasting_it(rig: Guarded, change: str) -> None:
    admin = rig.connect_with_key(ADMIN)
    key = make_key(admin, "ci", "read")
    requests = {"key": f" {key.text}\n"}
    if change == "rotate":
        requests |= {"secret": ["sha256", bytes(32)]}
    (reported,) = admin.call(m.Keys, change, requests).keys
    assert reported["id"] == key.id
    rows = admin.call(m.Audit).rows
    assert (rows[0]["what"], rows[0]["facts"]["key"]) == (f"key.{change}", key.id)


def test_leaked_password_is_revoked_by_pasting_it(rig: Guarded) -> None:
    admin = rig.connect_with_key(ADMIN)
    create(admin, KEY, "ana", "read", secret=["bcrypt", b"hash"])
    assert admin.call(m.Keys, "revoke", {"key": "ana:correct horse battery"}).keys[0]["revoked"]
    with pytest.raises(NotFound, match="'eva'"):
        admin.call(m.Keys, "revoke", {"key": "eva:correct horse battery"})
    assert "battery" not in str(admin.call(m.Audit).rows)


def test_secrets_in_old_audit_records_are_masked(rig: Guarded) -> None:
    admin = rig.connect_with_key(ADMIN)
    make_key(admin, "ci", "read")
    note = commands.AuditNote("", "client", "key.revoke", [["key", KEY.text]], "NOT_FOUND")
    rig.broker.leadership.proposer.propose(note, 1, 100, lambda _answer, _index: None)
    rig.settle()
    rows = admin.call(m.Audit).rows
    assert KEY.id in rows[0]["facts"]["key"]
    assert KEY.text[-20:] not in str(rows)
