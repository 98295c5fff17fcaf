"""Submissions that cancel the holder of their unique key."""

import pytest

from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq.errors import InvalidRequest
from tq.model.enums import Outcome, SubmitOutcome
from tq.model.task_spec import ON_DONE, ON_SUCCESS, UNIQUE_CANCEL, UNIQUE_PENDING, UNIQUE_RUNNING, Spec, encode, parse
from tq.statemachine import commands as c
from tq.store.tables import Table

NEWEST, PLAIN = ("k", UNIQUE_CANCEL), ("k", UNIQUE_RUNNING)
CREATED, DUPLICATE, CONFLICT = SubmitOutcome.CREATED, SubmitOutcome.DUPLICATE, SubmitOutcome.CONFLICT


def task(number, **fields):
    return encode(Spec(id_of(number), **{"type": "echo", "payload": b"", "unique": NEWEST, **fields}))


def outcomes(items):
    return [item[0] if item else CREATED for item in items]


@pytest.fixture
def d():
    driver = Driver()
    driver.open_session()
    return driver


def test_only_the_newest_starts_after_a_running_holder_has_stopped(d):
    d.submit(1, unique=NEWEST)
    ((id, fence),) = d.claim()
    applied = d.apply(c.Submit([task(2)]), c.Submit([task(3)]), c.Submit([task(4)]))
    assert [cancel[0] for cancel in applied.cancels] == [id]
    assert [d.state(n) for n in (1, 2, 3, 4)] == ["running", "cancelled", "cancelled", "scheduled"]
    assert d.claim() == []
    d.report(id, fence, Outcome.CANCELLED)
    d.advance(c.Timer.DUE)
    assert [id for id, _fence in d.claim(9)] == [id_of(4)]


def test_stored_task_has_a_plain_key(d):
    d.submit(1, unique=NEWEST)
    assert parse(d.txn.get(Table.SPECS, id_of(1)), 14).unique == PLAIN


@pytest.mark.parametrize("atomic", [False, True])
def test_last_in_a_batch_wins_and_absorbs_a_plain_submission(d, atomic):
    d.submit(1, unique=PLAIN)
    items = d.execute(c.Submit([task(2), task(3), task(4, unique=PLAIN)], atomic))
    assert (outcomes(items), items[2][2]) == ([CREATED, CREATED, DUPLICATE], id_of(3))
    assert [d.state(n) for n in (1, 2, 3)] == ["cancelled", "cancelled", "pending"]


def test_last_in_a_batch_wins_over_an_earlier_task_with_dependencies(d):
    d.submit(1)
    d.execute(c.Submit([task(2, depends_on=((id_of(1), ON_SUCCESS),)), task(3), task(4)]))
    assert [d.state(n) for n in (2, 3, 4)] == ["cancelled", "cancelled", "pending"]


REJECTED = {
    "another item of an atomic batch": c.Submit([task(2), b"junk"], True),
    "another type": c.Submit([task(2, type="other")]),
    "a restricted API key": c.SubmitScoped([task(2, queue="other")], False, ["other"]),
    "an unknown dependency": c.Submit([task(2, depends_on=((id_of(9), ON_DONE),))]),
    "a dependency on the holder": c.Submit([task(2, depends_on=((id_of(1), ON_SUCCESS),))]),
    "a chain with one key": c.Submit([task(2), task(3, depends_on=((id_of(2), ON_DONE),))], True),
    "a group with one key": c.SubmitGroups([task(2), task(3)], [[id_of(8), "g", None, [id_of(2), id_of(3)], []]]),
    "a child of the holder": c.SubmitChildren([task(2)], parent=id_of(1)),
    "a timed key": c.Submit([task(2, unique_ms=1_000)]),
}


@pytest.mark.parametrize("command", REJECTED.values(), ids=REJECTED)
def test_rejected_submission_cancels_nothing(d, command):
    d.submit(1, unique=PLAIN)
    d.execute(command)
    assert (d.state(1), d.txn.get(Table.TASKS, id_of(2))) == ("pending", None)


@pytest.mark.parametrize(
    ("permission", "queues", "state"),
    [
        ("submit", [], "cancelled"),
        ("submit", ["other", "def*"], "cancelled"),
        ("submit", ["default"], "cancelled"),
        ("read", ["other"], "cancelled"),
        ("submit", ["other"], "pending"),
        ("work", ["oth*"], "pending"),
    ],
)
def test_holder_in_another_queue_is_cancelled_unless_a_submitter_may_not_use_it(d, permission, queues, state):
    d.execute(c.KeyCreate("a" * 12, "shop", ["sha256", bytes(32)], [permission], queues, None, None, "ana"))
    d.submit(1, unique=PLAIN)
    outcome = CREATED if state == "cancelled" else CONFLICT
    assert (outcomes(d.execute(c.Submit([task(2, queue="other")]))), d.state(1)) == ([outcome], state)


def test_full_queue_cancels_nothing(d):
    d.execute(c.QueueSet(d.new_operation_id(), "default", "me", [["max_length", 1]]))
    d.submit(1, unique=NEWEST)
    assert (outcomes(d.submit(2, unique=NEWEST)), d.state(1)) == ([SubmitOutcome.QUEUE_FULL], "pending")


def test_timed_reservation_is_a_conflict(d):
    assert outcomes(d.execute(c.Submit([task(1, unique=PLAIN, unique_ms=1_000), task(2)]))) == [CREATED, CONFLICT]
    assert (outcomes(d.submit(2, unique=NEWEST)), d.state(1)) == ([CONFLICT], "pending")


def test_debounced_task_has_another_kind_of_key(d):
    d.submit(1, debounce=("k", 1_000, 0))
    d.submit(2, unique=NEWEST)
    assert [d.state(n) for n in (1, 2)] == ["scheduled", "pending"]


@pytest.mark.parametrize("fate", ["holder", "superseded", "purged", "completed"])
@pytest.mark.parametrize("resent", [task(1, idempotency_key="i"), task(9, idempotency_key="i")], ids=["ID", "key"])
def test_resend_cancels_nothing(d, fate, resent):
    d.execute(c.Submit([task(1, idempotency_key="i")]))
    if fate == "completed":
        d.complete(*d.claim()[0])
    if fate != "holder":
        d.execute(c.Submit([task(2), task(3)]))
    if fate == "purged":
        d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
        assert d.txn.get(Table.TASKS, id_of(1)) is None
    d.restart()
    assert outcomes(d.execute(c.Submit([resent]))) == [DUPLICATE]
    assert d.state(1 if fate == "holder" else 3) == "pending"


def test_failing_holder_is_cancelled_instead_of_corrected(d):
    d.submit(1, unique=NEWEST, payload=b"old")
    d.fail(*d.claim()[0])
    assert outcomes(d.submit(2, unique=NEWEST, payload=b"new")) == [CREATED]
    assert [d.state(n) for n in (1, 2)] == ["cancelled", "pending"]


def test_retry_cancels_nothing_and_the_next_submission_cancels_both_holders(d):
    d.submit(1, 2, unique=NEWEST)
    d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
    assert [d.state(n) for n in (1, 2)] == ["pending", "pending"]
    d.submit(3, unique=NEWEST)
    assert [d.state(n) for n in (1, 2, 3)] == ["cancelled", "cancelled", "pending"]


def test_started_task_that_has_released_its_key_continues(d):
    d.submit(1, unique=("k", UNIQUE_PENDING))
    d.claim()
    assert d.apply(c.Submit([task(2)])).cancels == []


def test_format_14_rejects_the_policy_on_every_route():
    d, raw = Driver(format_=14), task(2)
    d.open_session()
    d.submit(1, unique=PLAIN, queue="hidden")
    d.submit(5)
    ((id, fence),) = d.claim()
    commands = [
        c.Submit([raw]),
        c.SubmitScoped([raw, task(3, unique=None)], False, ["default"]),
        c.SubmitChildren([raw, task(4, unique=None)], parent=id),
        c.Signal(d.new_operation_id(), raw, "name", "text/plain", b""),
        c.StepsAppend([[id, fence, 0, b"", raw, False]]),
        c.CronSet(d.new_operation_id(), "n", {"expression": "* * * * *", "task": raw}, "me"),
        c.ManifestDeclare(SESSION, [["echo", "default", raw, [], [], [], None, 1]], []),
    ]
    responses = [d.execute(command) for command in commands]
    message = "unique.during is 2: must be 0 or 1"
    assert [items[0][3][1] for items in responses[:3]] == [message] * 3
    assert [(type(error), error.message) for error in responses[3:]] == [(InvalidRequest, message)] * 4
    assert [d.state(n) for n in (1, 3, 4)] == ["pending"] * 3
