"""Tests that other queues do not exist for a restricted API key, whatever happens in them."""

import re
from typing import Any

import attrs
import pytest

from tests.unit.broker.authn.guarded import ADMIN, Guarded, make_key
from tests.unit.broker.authz.restricted import OTHER, VISIBLE, Both
from tests.unit.broker.rig import task, task_id
from tq.errors import InvalidRequest, NotFound, PermissionDenied, SessionLost, from_wire
from tq.model.enums import Feature, Outcome, SubmitOutcome
from tq.model.task_spec import ON_DONE, ON_SUCCESS, Spec, encode, promise_id
from tq.protocol import messages as m
from tq.protocol.grants import GrantRow
from tq.statemachine import stored_text


@pytest.fixture
def both() -> Both:
    return Both()


@pytest.mark.parametrize("kind", [m.GetTask, m.ExplainTask, m.WaitTask])
def test_hidden_task_is_not_found(both: Both, kind: type[m.Message]) -> None:
    more = (0,) if kind is m.WaitTask else ()
    assert both.ana.call(kind, VISIBLE, *more)
    with pytest.raises(NotFound) as hidden:
        both.ana.call(kind, OTHER, *more)
    with pytest.raises(NotFound) as missing:
        both.admin.call(kind, task_id(3), *more)
    assert hidden.value.message.replace(OTHER.hex(), "") == missing.value.message.replace(task_id(3).hex(), "")
    assert hidden.value.detail == missing.value.detail


def test_lists_and_statistics_omit_hidden_queues(both: Both) -> None:
    both.admin.register(1, queues=("secret",))
    both.admin.register(2, queues=("secret", "mail.a"))
    assert [row["id"] for row in both.ana.call(m.ListTasks, {}).tasks] == [VISIBLE]
    assert both.ana.call(m.ListTasks, {"queue": "secret"}).tasks == []
    assert [row["name"] for row in both.ana.call(m.Queues).queues] == ["mail.a"]
    assert [(row["name"], row["queues"]) for row in both.ana.call(m.Workers).workers] == [("worker-2", ["mail.a"])]
    stats = both.ana.call(m.Stats).stats
    assert (stats["tasks"]["pending"], {row[0] for row in stats["events"]}) == (1, {"mail.a"})
    assert both.admin.call(m.Stats).stats["tasks"]["pending"] == 2


def test_events_of_hidden_queues_are_not_sent(both: Both) -> None:
    first = both.ana.ask(m.Subscribe, None, [0, 0])
    of_one = both.ana.ask(m.Subscribe, OTHER)
    both.admin.submit(task(3, queue="secret"), task(4, queue="mail.b"))
    both.admin.call(m.CancelTask, [OTHER], 0)
    reported = [
        (push.subscription, row[5]) for push in both.ana.pushes if isinstance(push, m.Event) for row in push.events
    ]
    assert set(reported) == {(first, "mail.a"), (first, "mail.b")}
    assert of_one not in [subscription for subscription, _ in reported]


def items(reply: Any) -> list[tuple[Any, str | None]]:
    return [(state, error and error[0]) for state, error in reply.items]


def test_task_operations_skip_hidden_tasks(both: Both) -> None:
    cancelled = both.ana.call(m.CancelTask, [OTHER, VISIBLE, task_id(9)], 0)
    assert items(cancelled) == [(None, "NOT_FOUND"), (5, None), (None, "NOT_FOUND")]
    assert both.admin.state(OTHER) == "pending"
    both.admin.call(m.CancelTask, [OTHER], 0)
    assert items(both.ana.call(m.PurgeTasks, b"p" * 16, [VISIBLE, OTHER])) == [(5, None), (None, "NOT_FOUND")]
    assert items(both.ana.call(m.RetryTasks, b"r" * 16, [OTHER])) == [(None, "NOT_FOUND")]
    assert both.admin.state(OTHER) == "cancelled"
    for actual in ({}, {"queue": "secret"}, {"state": "cancelled"}):
        with pytest.raises(PermissionDenied, match=r"mail\.\*, .* for (all queues|secret)"):
            both.ana.call(m.PurgeTasks, b"f" * 16, None, actual)
    assert both.ana.call(m.PurgeTasks, b"g" * 16, None, {"queue": "mail.a"}).job


def test_submission_rejects_only_tasks_for_hidden_queues(both: Both) -> None:
    reply = both.ana.submit(task(5, queue="secret"), task(6, queue="mail.a"))
    refused, taken = reply.items
    assert (refused[0], from_wire(refused[3]).code, taken) == (SubmitOutcome.INVALID, "PERMISSION_DENIED", 0)
    reply = both.ana.submit(task(7, queue="mail.a"), task(8, queue="secret"), atomic=True)
    assert [item[0] for item in reply.items] == [SubmitOutcome.NOT_DONE, SubmitOutcome.INVALID]


def test_key_held_by_a_hidden_task_is_an_anonymous_conflict(both: Both) -> None:
    for spec in (
        task(5, queue="mail.a", unique=("u", 1)),
        task(5, queue="mail.a", idempotency_key="k"),
        task(2, queue="mail.a"),
    ):
        ((outcome, state, id, error),) = both.ana.submit(spec).items
        assert (outcome, state, id, error[0]) == (SubmitOutcome.CONFLICT, None, None, "CONFLICT")
        assert OTHER.hex() not in str(error)
    both.ana.submit(task(6, queue="mail.a", unique=("mine", 1)))
    assert both.ana.submit(task(7, queue="mail.a", unique=("mine", 1))).items == [
        [SubmitOutcome.DUPLICATE, 2, task_id(6), None]
    ]


def test_worker_cannot_claim_from_hidden_queues(both: Both) -> None:
    with pytest.raises(PermissionDenied, match="for secret"):
        both.ana.register(1, queues=("mail.a", "secret"))
    session = both.ana.register(1, queues=("mail.a",))
    with pytest.raises(PermissionDenied):
        both.ana.reply(both.ana.send_claim(session, 1, queues=("secret",)))
    hidden_session = both.admin.register(2, queues=("secret",))
    with pytest.raises(SessionLost):
        both.ana.claim(hidden_session, 1)
    assert len(both.ana.claim(session, 1, 5)) == 1


def test_hidden_queue_settings_cannot_be_changed(both: Both) -> None:
    both.ana.call(m.SetQueue, b"o" * 16, "mail.a", {"paused": True}, "x")
    with pytest.raises(PermissionDenied):
        both.ana.call(m.SetQueue, b"q" * 16, "secret", {"paused": True}, "x")


def test_task_cannot_depend_on_a_hidden_task(both: Both) -> None:
    """The error does not reveal whether the hidden task exists."""

    def after(number: int, parent: bytes) -> bytes:
        return task(number, queue="mail.a", depends_on=((parent, ON_DONE),))

    reply = both.ana.submit(after(5, OTHER), after(6, task_id(99)), after(7, VISIBLE), after(8, task_id(7)))
    codes = [from_wire(item[3]).code if item[3] else item[1] for item in reply.items]
    assert codes == ["NOT_FOUND", "NOT_FOUND", 0, 0]


@pytest.fixture
def reworded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace every sentence with the bare values of its fields."""
    for code, template in list(stored_text._TEMPLATES.items()):
        monkeypatch.setitem(stored_text._TEMPLATES, code, template)  # Restores the template after the test.
        attrs.evolve(template, sentence="/".join(re.findall(r"\{\w+\}", template.sentence)))


@pytest.mark.usefixtures("reworded")
@pytest.mark.parametrize("state", ["dead", "cancelled"])
def test_rejected_retry_does_not_reveal_a_hidden_dependency(both: Both, state: str) -> None:
    both.admin.submit(task(5, queue="mail.a", depends_on=((OTHER, ON_SUCCESS),)))
    if state == "cancelled":
        both.admin.call(m.CancelTask, [OTHER], 0)
    else:
        session = both.admin.register(queues=("secret",))
        (grant,) = both.admin.claim(session, 1)
        both.admin.report(session, [OTHER, grant[3], int(Outcome.FAIL), [["Error", "", ""], True, None]])
    (unrestricted,) = both.admin.call(m.RetryTasks, b"o" * 16, [task_id(5)]).items
    assert OTHER.hex() in from_wire(unrestricted[1]).message
    for _ in range(2):  # The second response is the stored one.
        ((_state, error),) = both.ana.call(m.RetryTasks, b"p" * 16, [task_id(5)]).items
        assert from_wire(error).code == "INVALID_STATE"
        assert OTHER.hex() not in str(error)
        assert state not in str(error)


@pytest.mark.usefixtures("reworded")
def test_deadlock_error_does_not_reveal_a_hidden_task(both: Both) -> None:
    session = both.admin.register(queues=("mail.a",))
    (grant,) = both.admin.claim(session, 1)
    both.admin.submit(task(5, queue="secret", depends_on=((VISIBLE, ON_DONE),)))
    both.admin.report(session, [VISIBLE, grant[3], int(Outcome.WAIT), [[[task_id(5), False]], None, True]])
    for kind, *more in ((m.GetTask, 7), (m.WaitTask, 0, 7), (m.ExplainTask,)):
        assert task_id(5).hex() in str(both.admin.call(kind, VISIBLE, *more))
        assert task_id(5).hex() not in str(both.ana.call(kind, VISIBLE, *more))


def test_group_with_a_hidden_member_is_not_found(both: Both) -> None:
    foreign, visible = b"t" * 16, b"m" * 16
    member = task(20, queue="secret", unique=("held", 1))
    both.admin.call(m.SubmitTask, [member], True, [[foreign, "g", 60_000, [task_id(20)], []]])
    both.ana.call(m.SubmitTask, [task(21, queue="mail.a")], True, [[visible, "g", 60_000, [task_id(21)], []]])
    assert both.ana.call(m.GetTask, visible).task["members"]["total"] == 1
    assert len(both.ana.call(m.GroupMembers, visible).members) == 1
    for kind, *more in ((m.GetTask,), (m.GroupMembers,), (m.ExplainTask,), (m.WaitTask, 0)):
        with pytest.raises(NotFound):
            both.ana.call(kind, foreign, *more)
    assert items(both.ana.call(m.CancelTask, [foreign], 0)) == [(None, "NOT_FOUND")]
    with pytest.raises(NotFound):
        both.ana.call(m.SubmitTask, [task(22, queue="mail.a")], True, [[foreign, None, 60_000, [task_id(22)], []]])
    (refused,) = both.ana.submit(task(23, queue="mail.a", depends_on=((foreign, ON_DONE),))).items
    assert refused[3][0] == "NOT_FOUND"
    held = task(24, queue="mail.a", unique=("held", 1))
    reply = both.ana.call(m.SubmitTask, [held], True, [[b"n" * 16, "g", None, [task_id(24)], []]])
    assert foreign.hex() not in str(reply)
    assert foreign not in [item[2] for item in [*reply.items, *reply.groups]]
    both.admin.call(m.SubmitTask, [task(25, queue="secret")], True, [[visible, None, None, [task_id(25)], []]])
    with pytest.raises(NotFound):
        both.ana.call(m.GetTask, visible)


def test_delegating_to_a_hidden_task_does_not_reveal_its_result(both: Both) -> None:
    session = both.ana.register(types=("work", Feature.INPUTS), queues=("mail.a",))
    (grant,) = both.ana.claim(session, 1)
    assert both.ana.report(session, [VISIBLE, grant[3], int(Outcome.FOLLOW), [OTHER, "="]]) == [0]
    seen = both.ana.call(m.GetTask, VISIBLE, 4).task
    assert (seen["state"], seen["error"][0]) == ("dead", "NotFound")
    both.admin.submit(task(5, queue="mail.a"), task(6, queue="mail.a"))
    first, _ = both.ana.claim(session, 2, 2)
    assert both.ana.report(session, [task_id(5), first[3], int(Outcome.FOLLOW), [task_id(6), "="]]) == [0]
    assert both.admin.state(task_id(5)) == "waiting"


def test_waiting_for_a_hidden_task_does_not_reveal_its_end(both: Both) -> None:
    """The durable task waits as if the hidden task did not exist."""
    session = both.ana.register(queues=("mail.a",))
    (grant,) = both.ana.claim(session, 1)
    both.admin.submit(task(5, queue="mail.a"))
    wait = [VISIBLE, grant[3], int(Outcome.WAIT), [[[task_id(5), False], [OTHER, False]], None, True, [OTHER]]]
    assert both.ana.report(session, wait) == [0]
    assert both.admin.state(VISIBLE) == "pending"


def test_cancellation_does_not_cascade_to_a_hidden_task(both: Both) -> None:
    """The durable task claims to own the hidden task."""
    session = both.ana.register(queues=("mail.a",))
    (grant,) = both.ana.claim(session, 1)
    both.admin.submit(task(5, queue="mail.a"), task(6, queue="mail.a"))
    body = [[[task_id(5), True]], None, True, [OTHER, task_id(6)]]
    assert both.ana.report(session, [VISIBLE, grant[3], int(Outcome.WAIT), body]) == [0]
    both.ana.call(m.CancelTask, [VISIBLE], 0)
    assert [both.admin.state(id) for id in (VISIBLE, OTHER, task_id(6))] == ["cancelled", "pending", "cancelled"]


def test_id_of_a_hidden_promise_cannot_be_occupied(both: Both) -> None:
    """Otherwise, the promise's real users would find its ID taken."""
    foreign = promise_id("secret", "allowed", "order-17")
    fields = {"queue": "mail.a", "type": "allowed", "headers": (("tq-key", "order-17"),), "promise": True}
    yes = [0, ["text/plain", b"yes"]]
    for spec in (Spec(foreign, "t", b"", "mail.a"), Spec(foreign, payload=b"", **fields)):
        ((_outcome, _state, _id, error),) = both.ana.submit(encode(spec)).items
        assert "reserved for promises" in error[1]
    for kind, *values in (
        (m.Settle, encode(Spec(foreign, payload=b"", **fields)), yes),
        (m.SubmitTask, [], False, [[foreign, None, 1_000, [], []]]),
        (m.RunAgain, foreign, VISIBLE, []),
    ):
        with pytest.raises(InvalidRequest, match="reserved for promises"):
            both.ana.call(kind, *values)
    visible = promise_id("mail.a", "allowed", "order-17")
    assert both.ana.call(m.Settle, encode(Spec(visible, payload=b"", **fields)), yes).outcome == 0
    assert both.admin.submit(encode(Spec(foreign, "t", b"", "mail.a"))).items == [0]


def test_submit_permission_on_its_queue_allows_completing_a_promise(both: Both) -> None:
    foreign, visible = task(7, queue="secret", promise=True), task(8, queue="mail.a", promise=True)
    both.admin.submit(foreign, visible)
    yes = [0, ["text/plain", b"yes"]]
    with pytest.raises(NotFound):
        both.ana.call(m.Settle, task_id(7), yes)
    with pytest.raises(PermissionDenied):
        both.ana.call(m.Settle, foreign, yes)
    assert both.ana.call(m.Settle, task_id(8), yes).outcome == 0
    assert both.ana.call(m.Settle, visible, yes).outcome == 1
    assert both.admin.call(m.GetTask, task_id(8)).task["worker"] == "ana"


def test_restricted_key_can_use_only_the_limits_that_match_its_queues():
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    ana = rig.connect_with_key(make_key(admin, "ana", "submit", "read", "work", queues=["mail*"]))
    for name in ("mail.api", "payroll"):
        admin.call(m.ChangeLimit, name, "set", None, "rate", "5/s")
    assert [view["name"] for view in ana.call(m.Limits).limits] == ["mail.api"]
    assert ana.submit(task(1, queue="mail", limits=(("mail.api", None, 1),))).items == [0]
    assert ana.submit(task(2, queue="mail", limits=(("payroll", None, 1),))).items[0][3][0] == PermissionDenied.code
    session = ana.register(queues=("mail",))
    for kind, *fields in (
        (m.RegisterWorker, session, "worker-1", ["work"], ["mail"], {}, [["payroll", "rate", "9/s"]]),
        (m.AcquireLimits, session, task_id(1), 1, 2, [["payroll", None, 1]]),
        (m.SettleLimits, session, [[task_id(1), 1, 2, [], False, ["payroll", None, 5]]]),
        (m.TaskResult, session, [[task_id(1), 1, int(Outcome.LIMITED), [[["payroll", None, 1]], None]]]),
    ):
        with pytest.raises(PermissionDenied):
            ana.call(kind, *fields)


def test_awaited_by_omits_hidden_tasks(both: Both) -> None:
    both.admin.submit(task(3, queue="mail.a", kept_for=OTHER), task(4, queue="mail.a", kept_for=VISIBLE))
    assert both.admin.get(task_id(3))["awaited_by"] == [OTHER]
    assert both.ana.get(task_id(4))["awaited_by"] == [VISIBLE]
    assert "awaited_by" not in both.ana.get(task_id(3))
    assert "awaited_by" not in both.ana.call(m.ExplainTask, task_id(3)).facts


def test_listing_omits_hidden_parents(both: Both) -> None:
    both.admin.submit(task(3, queue="mail.a", kept_for=OTHER), task(4, queue="mail.a", kept_for=VISIBLE))
    tasks = both.ana.call(m.ListTasks, {}, payload_bytes=10).tasks
    assert {view["id"]: view["awaited_by"] for view in tasks if "awaited_by" in view} == {task_id(4): [VISIBLE]}


def test_error_of_a_paused_limit_is_hidden_from_restricted_keys(both: Both) -> None:
    uses = (("mail.api", None, 1),)
    both.admin.call(m.ChangeLimit, "mail.api", "set", None, "rate", "5/s")
    both.admin.submit(task(3, queue="payroll", limits=uses), task(4, queue="mail.a", limits=uses))
    session = both.admin.register(types=("work", Feature.LIMITS), queues=("payroll",))
    both.admin.register(2, types=("work", Feature.LIMITS), queues=("mail.a",))
    (grant,) = both.admin.claim(session, 1)
    both.admin.call(
        m.SettleLimits,
        session,
        [[task_id(3), GrantRow(*grant).fence, 0, [], False, ["mail.api", None, 60_000], "salary"]],
    )
    for request in ((m.Limits,), (m.ExplainTask, task_id(4))):
        assert "salary" not in repr(both.ana.call(*request))
        assert "salary" in repr(both.admin.call(*request))
