"""The `schedule` permission: an API key manages its own schedules and no others."""

from itertools import count

import pytest

from tests.unit.broker.authn.guarded import ADMIN, Guarded, make_key
from tests.unit.broker.rig import cron_task
from tq.auth.permissions import ROLES, names_of
from tq.errors import Conflict, InvalidRequest, NotFound, PermissionDenied
from tq.model.task_spec import promise_id
from tq.protocol import messages as m

CHANGES = ("set", "pause", "resume", "run", "remove")
NUMBERS = count(1)


def plan(queue="acme.jobs"):
    return {"expression": "0 2 * * *", "task": cron_task(queue=queue)}


def request(name, verb, queue="acme.jobs"):
    return m.SetCron, next(NUMBERS).to_bytes(16), name, verb, {"plan": plan(queue)} if verb == "set" else {}


@pytest.fixture
def rig():
    return Guarded()


@pytest.fixture
def admin(rig):
    return rig.connect_with_key(ADMIN)


@pytest.fixture
def acme(rig, admin):
    return rig.connect_with_key(make_key(admin, "acme", *names_of(ROLES["scheduler"]), queues=["acme.*", "shared"]))


def test_scheduler_manages_its_own_schedule(acme):
    replies = [acme.call(*request("acme.nightly", verb)).cron for verb in CHANGES]
    assert [row and (row["paused"] is not None, row["runs"]) for row in replies] == [
        (False, 0),
        (True, 0),
        (False, 0),
        (False, 1),
        None,
    ]


@pytest.mark.parametrize(
    ("name", "queue", "errors"),
    [
        ("globex.nightly", "globex.jobs", PermissionDenied),
        ("globex.nightly", "shared", PermissionDenied),
        ("acme.nightly", "globex.jobs", (Conflict, NotFound)),
    ],
)
def test_scheduler_cannot_read_change_or_trigger_another_schedule(admin, acme, name, queue, errors):
    admin.call(*request(name, "set", queue))
    before = admin.call(m.Crons).crons
    for verb in CHANGES:
        with pytest.raises(errors):
            acme.call(*request(name, verb))
    assert acme.call(m.Crons).crons == acme.call(m.Crons, name).crons == acme.call(m.Crons, None, 0, 10).crons == []
    assert admin.call(m.Crons).crons == before


def test_scheduler_cannot_use_another_name_queue_or_promise_id(acme):
    for name, queue in (("globex.nightly", "acme.jobs"), ("acme.nightly", "globex.jobs")):
        with pytest.raises(PermissionDenied):
            acme.call(*request(name, "set", queue))
    acme.call(*request("acme.nightly", "set"))
    with pytest.raises(InvalidRequest):
        acme.call(m.SetCron, promise_id("globex.jobs", "approval", "17"), "acme.nightly", "run")


@pytest.mark.parametrize("then", ["nothing", "withdrawn", "set", "remove"])
def test_scheduler_cannot_change_a_schedule_that_code_declares(admin, acme, then):
    session = admin.register()
    admin.call(m.DeclareCrons, session, [["acme.nightly", plan()]])
    if then == "withdrawn":
        admin.call(m.DeclareCrons, session, [])
    elif then != "nothing":
        admin.call(*request("acme.nightly", then))
    for verb in CHANGES:
        with pytest.raises(PermissionDenied) as raised:
            acme.call(*request("acme.nightly", verb))
        assert raised.value.detail == {"needed": ["operate"]}


def test_declaration_counts_before_it_is_applied(rig, admin, acme):
    session = admin.register()
    admin.ask(m.DeclareCrons, session, [["acme.nightly", plan()]])
    with pytest.raises(PermissionDenied):
        acme.call(*request("acme.nightly", "pause"))
    rig.advance_ms(100)
    admin.call(m.DeclareCrons, session, [])
    admin.call(*request("acme.nightly", "remove"))
    assert acme.call(*request("acme.nightly", "set")).cron["by"] == "acme"
