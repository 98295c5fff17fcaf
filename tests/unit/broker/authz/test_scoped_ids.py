"""An API key that is bound to queues learns nothing from ids and keys that belong to other queues."""

from typing import Any

import pytest

from tests.unit.broker.authn.guarded import make_key
from tests.unit.broker.authz.restricted import OTHER, VISIBLE, Both
from tests.unit.broker.rig import task, task_id
from tq.auth.permissions import key_value_prefix
from tq.broker.leader import proposer
from tq.errors import Backpressure, Conflict, InvalidRequest, NotFound, PermissionDenied, TqError
from tq.model.enums import PROMISE_SCHEMA_HEADER, SubmitOutcome
from tq.model.task_spec import JSON, ON_DONE
from tq.protocol import messages as m
from tq.statemachine.apply import encode_entry

GROUP, UNKNOWN = b"g" * 16, task_id(99)
YES = [0, ["text/plain", b"yes"]]


@pytest.fixture
def both() -> Both:
    return Both()


def purge(both: Both, id: bytes) -> None:
    both.admin.call(m.CancelTask, [id], 0)
    both.rig.advance_ms(1_000)
    both.admin.call(m.PurgeTasks, id, [id])
    both.rig.advance_ms(1_000)
    with pytest.raises(NotFound) as raised:
        both.admin.get(id)
    assert raised.value.detail["purged"]


def hidden_group(both: Both) -> None:
    both.admin.call(m.SubmitTask, [task(20, queue="secret")], True, [[GROUP, "g", None, [task_id(20)], []]])


def rejection(both: Both, kind: type[m.Message], *fields: Any) -> tuple[type[TqError], str, Any]:
    with pytest.raises(TqError) as raised:
        both.ana.call(kind, *fields)
    return type(raised.value), raised.value.message, raised.value.detail


def taken(both: Both) -> Any:
    """Return the item with which a submission is refused because a hidden task has its id."""
    return both.ana.submit(task(2, queue="mail.a")).items[0]


@pytest.mark.parametrize("id", [OTHER, GROUP])
@pytest.mark.parametrize("kind", [m.GetTask, m.WaitTask, m.ExplainTask, m.GroupMembers])
def test_purged_task_or_group_looks_like_an_unknown_id(both: Both, kind: type[m.Message], id: bytes) -> None:
    more = (0,) if kind is m.WaitTask else ()
    hidden_group(both)
    purge(both, id)
    unknown = str(rejection(both, kind, UNKNOWN, *more))
    assert str(rejection(both, kind, id, *more)) == unknown.replace(UNKNOWN.hex(), id.hex())


def test_value_is_not_validated_against_a_hidden_promise(both: Both) -> None:
    headers = ((PROMISE_SCHEMA_HEADER, '{"type": "object", "required": ["salary"]}'),)
    both.admin.submit(
        task(7, queue="secret", promise=True, headers=headers), task(8, queue="mail.a", promise=True, headers=headers)
    )
    hidden, visible = (task(number, queue="mail.a", promise=True) for number in (7, 8))
    first, *others = [rejection(both, m.Settle, hidden, [0, [JSON, data]]) for data in (b'{"salary": 1}', b"1", b"{}")]
    assert first[0] is Conflict
    assert others == [first, first]
    assert rejection(both, m.Settle, visible, [0, [JSON, b"1"]])[0] is InvalidRequest


def test_completing_a_promise_reveals_only_that_a_name_is_taken(both: Both) -> None:
    live = rejection(both, m.Settle, task(2, queue="mail.a", promise=True), YES)
    for key in ({"unique": ("u", 1)}, {"idempotency_key": "k"}):
        assert rejection(both, m.Settle, task(7, queue="mail.a", promise=True, **key), YES) == live
    purge(both, OTHER)
    assert rejection(both, m.Settle, task(2, queue="mail.a", promise=True), YES) == live


def test_purged_promise_of_the_callers_queue_is_reported_as_purged(both: Both) -> None:
    promise = task(7, queue="mail.a", promise=True)
    both.ana.submit(promise)
    purge(both, task_id(7))
    assert rejection(both, m.Settle, promise, YES)[2] == {"purged": True}


@pytest.mark.parametrize("atomic", [False, True])
def test_unique_key_does_not_reveal_the_result_of_a_hidden_task(both: Both, atomic: bool) -> None:
    parent = task(5, queue="mail.a", unique=("u", 1))
    child = task(6, queue="mail.a", depends_on=((task_id(5), ON_DONE),))
    assert both.ana.submit(parent, child, atomic=atomic).items[0] == taken(both)
    with pytest.raises(NotFound):
        both.admin.get(task_id(6))


@pytest.mark.parametrize("groups", [None, [[GROUP, "g", None, [task_id(5)], []]]])
def test_hidden_task_that_takes_the_unique_key_concurrently_does_not_become_a_parent(both: Both, groups: Any) -> None:
    specs = [task(5, queue="mail.a", unique=("race", 1)), task(6, queue="mail.a", depends_on=((task_id(5), ON_DONE),))]
    both.admin.ask(m.SubmitTask, [task(9, queue="secret", unique=("race", 1))], False)
    with pytest.raises(Backpressure):
        both.ana.call(m.SubmitTask, specs, False, groups)
    assert both.ana.call(m.SubmitTask, specs, False, groups).items[0] == taken(both)
    with pytest.raises(NotFound):
        both.admin.get(task_id(6))
    both.admin.call(m.CancelTask, [task_id(9)], 0)
    both.ana.call(m.SubmitTask, specs, False, groups)
    assert both.admin.state(task_id(6)) == "waiting"


@pytest.mark.parametrize("is_purged", [False, True])
def test_rejected_task_does_not_stand_in_for_a_hidden_one(both: Both, is_purged: bool) -> None:
    if is_purged:
        purge(both, OTHER)
    decoy = task(2, queue="mail.a", depends_on=((UNKNOWN, ON_DONE),))
    child = task(6, queue="mail.a", depends_on=((OTHER, ON_DONE),))
    *refused, accepted = both.ana.submit(decoy, child, task(7, queue="mail.a")).items
    assert ([item[0] for item in refused], accepted) == ([SubmitOutcome.INVALID] * 2, 0)
    with pytest.raises(NotFound):
        both.admin.get(task_id(6))


def test_resubmission_is_a_duplicate_after_a_hidden_task_has_taken_its_unique_key(both: Both) -> None:
    visible = task(5, queue="mail.a", unique=("shared", 1))
    both.ana.submit(visible)
    both.ana.call(m.CancelTask, [task_id(5)], 0)
    assert both.admin.submit(task(6, queue="secret", unique=("shared", 1))).items == [0]
    assert both.ana.submit(visible).items[0][0] == SubmitOutcome.DUPLICATE


@pytest.mark.parametrize("kind", [m.GetTask, m.WaitTask, m.ExplainTask])
def test_purged_task_or_group_of_a_visible_queue_is_reported_as_purged(both: Both, kind: type[m.Message]) -> None:
    both.ana.call(m.SubmitTask, [task(20, queue="mail.a")], True, [[GROUP, "g", None, [task_id(20)], []]])
    for id in (VISIBLE, GROUP):
        purge(both, id)
        assert rejection(both, kind, id, *((0,) if kind is m.WaitTask else ()))[2] == {"purged": True}


@pytest.mark.parametrize("records_queue", [True, False])
def test_duplicate_of_a_purged_task_is_identified_only_in_a_visible_queue(
    records_queue: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        if not records_queue:  # The tombstones of release 0.4.0 have no queue.
            patch.setattr(proposer, "encode_entry", lambda ms, commands, _format: encode_entry(ms, commands, 5))
        both = Both()
        for number, queue in ((5, "secret"), (6, "mail.a")):
            both.admin.submit(task(number, queue=queue, unique=(queue, 1), unique_ms=600_000))
            purge(both, task_id(number))
    hidden, visible = both.ana.submit(
        task(7, queue="mail.a", unique=("secret", 1), unique_ms=600_000),
        task(8, queue="mail.a", unique=("mail.a", 1), unique_ms=600_000),
    ).items
    assert hidden == (taken(both) if records_queue else [SubmitOutcome.DUPLICATE, None, None, None])
    assert (visible[0], visible[2]) == (SubmitOutcome.DUPLICATE, task_id(6))


def test_id_of_a_purged_group_reveals_no_state(both: Both) -> None:
    hidden_group(both)
    purge(both, GROUP)
    new = both.ana.call(m.SubmitTask, [task(21, queue="mail.a")], True, [[GROUP, "g", None, [task_id(21)], []]])
    assert new.groups == [taken(both)]
    assert both.ana.call(m.SubmitTask, [], True, [[GROUP, "g", None, [], []]]).groups[0][1] is None


def test_running_a_task_again_under_a_hidden_id_is_a_conflict(both: Both) -> None:
    both.admin.call(m.CancelTask, [VISIBLE, OTHER], 0)
    both.admin.call(m.RunAgain, task_id(7), OTHER, [])
    assert rejection(both, m.RunAgain, task_id(7), VISIBLE, [])[0] is Conflict


def test_key_can_use_only_its_own_key_value_prefix(both: Both) -> None:
    operator = both.rig.connect_with_key(make_key(both.admin, "bob", "operate", seed=2, queues=["mail"]))
    viewer = both.rig.connect_with_key(make_key(both.admin, "eve", "read", seed=3))
    own, other = key_value_prefix("bob") + "1", key_value_prefix("ana") + "1"
    operator.call(m.UpdateKeyValues, [[0, own, b"value", 60_000]])
    assert operator.call(m.GetKeyValues, [own]).values == [b"value"]
    for peer, names in ((operator, [own, other]), (both.ana, [own]), (viewer, [key_value_prefix("eve") + "1"])):
        with pytest.raises(PermissionDenied):
            peer.call(m.UpdateKeyValues, [[0, name, b"value", 60_000] for name in names])
