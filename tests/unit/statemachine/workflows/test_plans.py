"""A plan's requests are idempotent, its deletion takes slices, and it survives a backup or the loss of a row."""

import pytest

from tests.unit.statemachine.driver import id_of
from tests.unit.statemachine.limits.limit_driver import LimitDriver
from tq import limits
from tq.broker.offline.restore import prepare_new_cluster
from tq.errors import InvalidState
from tq.model.enums import Feature, Outcome
from tq.model.task_spec import ON_SUCCESS, Spec, encode
from tq.model.workflow_parts import PartRole
from tq.statemachine import commands as c
from tq.statemachine.salvage.repair import repair
from tq.statemachine.salvage.rows import Losses
from tq.statemachine.table_scan import scan
from tq.statemachine.views import queries
from tq.store import keys
from tq.store.memory import MemoryStore
from tq.store.tables import Table

OWNER, STEPS, PLAN = 1, (2, 3, 4), id_of(9)


def request(number, owner=None):
    """Return the request with one step of a chain."""
    depends_on = ((id_of(STEPS[number - 1]), ON_SUCCESS),) if number else ()
    spec = Spec(id_of(STEPS[number]), "echo", b"", depends_on=depends_on)
    batch = [id_of(STEPS[-1]), number, [[0, int(PartRole.STEP)]], number == len(STEPS) - 1, owner]
    return c.PlanStore([encode(spec)], True, batch=batch, request=[PLAN, number, [0]], is_watched=True)


def existing_steps(d):
    return [n for n in STEPS if d.txn.get(Table.TASKS, id_of(n))]


def uploaded(count=3):
    d = LimitDriver()
    d.add([OWNER])
    d.start()
    for number in range(count):
        d.execute(request(number, [id_of(OWNER), d.fences[OWNER]]))
    return d


def half_created():
    d = uploaded()
    d.end(OWNER, Outcome.FOLLOW, [PLAN, "="])
    assert existing_steps(d) == [STEPS[0]]
    return d


def finish(d):
    for _ in range(2 * len(STEPS) + 2):
        d.now_ms += limits.PLAN_CHECK_MS
        d.apply(c.Advance(int(c.Timer.PARKED_WORK), 100, 0), c.DependentsStep())
        for n in d.start():
            d.end(n)


@pytest.fixture(autouse=True)
def one_request_per_entry(monkeypatch):
    monkeypatch.setattr(limits, "DEPENDENTS_SLICE", 1)


def test_repeated_request_gets_the_same_response_and_changes_nothing():
    d = LimitDriver()
    for number in range(len(STEPS)):
        assert existing_steps(d) == []
        assert d.execute(request(number)) == d.execute(request(number))
    finish(d)
    assert [d.state(n) for n in STEPS] == ["completed"] * len(STEPS)


@pytest.mark.parametrize("numbers", [(1,), (0, 2), (0, 1, 0)])
def test_request_out_of_order_is_rejected(numbers):
    d = LimitDriver()
    assert isinstance([d.execute(request(number)) for number in numbers][-1], InvalidState)


@pytest.mark.parametrize(
    ("count", "outcome", "body", "state"),
    [(2, Outcome.FOLLOW, [PLAN, "="], "dead"), (3, Outcome.COMPLETE, None, "completed")],
    ids=["incomplete upload", "another result"],
)
def test_only_a_report_that_names_a_whole_plan_commits_it(count, outcome, body, state):
    d = uploaded(count)
    d.end(OWNER, outcome, body)
    finish(d)
    assert (d.state(OWNER), existing_steps(d)) == (state, [])


def test_later_attempt_cannot_commit_the_plan_of_an_earlier_one():
    d = uploaded()
    d.end(OWNER, Outcome.RELEASE)
    d.start()
    d.end(OWNER, Outcome.FOLLOW, [PLAN, "="])
    assert (d.state(OWNER), existing_steps(d)) == ("dead", [])


def test_abandoned_plan_is_deleted_in_slices():
    d = uploaded()
    d.end(OWNER)
    d.now_ms += limits.PLAN_CHECK_MS
    d.advance(c.Timer.PARKED_WORK)
    counts = [len(list(scan(d.txn, Table.KEYS, keys.plan_rows(PLAN))))]
    while queries.has_workflow_work(d.txn):
        d.execute(c.DependentsStep())
        counts.append(len(list(scan(d.txn, Table.KEYS, keys.plan_rows(PLAN)))))
    assert counts == [6, 5, 4, 3, 2, 1, 0]


@pytest.mark.parametrize("is_whole", [False, True])
def test_workflow_that_was_submitted_without_a_plan_is_not_repeated(is_whole):
    """A worker of 0.14.0 sends these requests."""
    d = LimitDriver()
    d.add([OWNER])
    d.start()
    batch = [id_of(8), 0, [[0, int(PartRole.STEP)]], is_whole, [id_of(OWNER), d.fences[OWNER]]]
    d.execute(c.SubmitParts([encode(Spec(id_of(8), "other", b""))], True, batch=batch))
    d.end(OWNER, Outcome.RELEASE)
    d.start()
    for number in range(len(STEPS)):
        d.execute(request(number, [id_of(OWNER), d.fences[OWNER]]))
    d.end(OWNER, Outcome.FOLLOW, [PLAN, "="])
    finish(d)
    assert (d.state(OWNER), existing_steps(d)) == ("dead", [])


@pytest.mark.parametrize(("build", "steps"), [(uploaded, []), (half_created, list(STEPS))])
def test_restored_backup_finishes_only_a_committed_plan(build, steps):
    d = build()
    d.store.checkpoint(d.index)
    backup, d.store = d.store.copy(), MemoryStore()
    intake = d.store.intake()
    for data in iter(backup.read, b""):
        intake.write(data)
    intake.finish(d.index)
    d.store.adopt(intake)()
    d.index, d.txn = prepare_new_cluster(d.store, d.now_ms), d.store.txn
    d.restart()
    d.open_session(types=("echo", *Feature))
    finish(d)
    assert (d.state(OWNER), existing_steps(d)) == ("completed", steps)
    assert not list(scan(d.txn, Table.KEYS, keys.plan_rows(PLAN)))


@pytest.mark.parametrize("build", [uploaded, half_created])
def test_repair_does_not_change_an_intact_plan(build):
    d = build()
    digest = d.digest()
    assert (repair(d.txn), d.digest()) == (Losses(), digest)


@pytest.mark.parametrize("build", [uploaded, half_created])
@pytest.mark.parametrize("table", [Table.KEYS, Table.TIMERS, Table.COUNTS], ids=lambda table: table.name)
def test_owner_never_completes_with_a_gap_after_the_loss_of_any_row(build, table):
    for key, _ in scan(build().txn, table):
        d = build()
        d.txn.delete(table, key)
        losses = repair(d.txn)
        d.restart()
        d.apply(c.Cancel(list(losses.incomplete), 0), c.DependentsStep())
        if build is uploaded:
            d.end(OWNER, Outcome.FOLLOW, [PLAN, "="])
        finish(d)
        assert d.state(OWNER) in ("completed", "cancelled", "dead"), key
        assert d.state(OWNER) == "completed" or table is Table.KEYS, key
        assert d.state(OWNER) != "completed" or existing_steps(d) == list(STEPS), key
