"""Staged workflows whose activation or deletion takes several entries, across formats, and after a loss of rows."""

import pytest

from tests.unit.statemachine.driver import id_of
from tests.unit.statemachine.workflows.staging_driver import OWNER, StagingDriver
from tq import limits
from tq.errors import RateLimited
from tq.model.enums import Outcome
from tq.model.task_spec import ON_DONE, ON_SUCCESS
from tq.statemachine import commands as c
from tq.statemachine.log_formats import STAGING_FORMAT
from tq.statemachine.salvage.repair import repair
from tq.statemachine.salvage.rows import Losses
from tq.statemachine.table_scan import scan
from tq.statemachine.views import queries
from tq.statemachine.workflows import staging
from tq.store.tables import Table

FIRST, SECOND, OUTSIDER = 2, 3, 4
MEMBERS, LATER, OTHERS = range(10, 18), range(18, 20), range(30, 33)


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(limits, "DEPENDENTS_SLICE", 2)
    monkeypatch.setattr(staging, "ROW_ITEMS_MAX", 2)


def keyed(n):
    return {"idempotency_key": f"key-{n}"}


def staged(**fields):
    d = StagingDriver()
    d.send(FIRST, MEMBERS, options=keyed, **fields)
    return d


def being_activated():
    d = staged()
    d.report_workflow(FIRST)
    assert set(d.states().values()) == {"pending", "waiting"}
    return d


def being_discarded():
    """Return a driver whose second attempt has just begun to submit another workflow."""
    d = staged()
    d.crash()
    assert d.start() == [OWNER]
    assert isinstance(d.execute(d.request(SECOND, OTHERS)), RateLimited)
    assert 0 < len(d.states()) < len(MEMBERS)
    return d


def test_members_are_activated_in_order():
    d = being_activated()
    d.settle_work()
    assert d.start() == list(MEMBERS)


def test_later_requests_do_not_overtake_an_early_activation():
    d = staged(is_last=False)
    d.execute(c.WorkflowsActivate([id_of(FIRST)]))
    d.send(FIRST, LATER, is_first=False)
    d.settle_work()
    assert d.start() == [*MEMBERS, *LATER]


def test_cancellation_during_the_activation_starts_no_more_members():
    d = being_activated()
    d.execute(c.Cancel([id_of(OWNER)], 0))
    d.settle_work()
    assert set(d.states().values()) == {"cancelled"}


ENDINGS = {
    "crash": lambda d: d.crash(),
    "shutdown": lambda d: d.end(OWNER, Outcome.RELEASE),
    "manual retry": lambda d: (
        d.fail(id_of(OWNER), d.fences[OWNER], permanent=True),
        d.execute(c.Retry(d.new_operation_id(), [id_of(OWNER)])),
    ),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_no_attempt_starts_while_a_workflow_is_partly_deleted(ending):
    d = being_discarded()
    ENDINGS[ending](d)
    assert d.state(OWNER) == "scheduled"
    d.settle_work()
    d.wait(limits.MINUTE_MS)
    assert (d.start(), d.states()) == ([OWNER], {})


def test_duplicate_saves_a_task_from_the_deletion():
    d = being_discarded()
    [[_outcome, _state, id, _error]] = d.submit(OUTSIDER, type="other", **keyed(MEMBERS[0]))
    d.settle_work()
    assert (id, d.states()) == (id_of(MEMBERS[0]), {MEMBERS[0]: "pending"})


@pytest.mark.parametrize("parent", [FIRST, MEMBERS[0]])
@pytest.mark.parametrize(("condition", "state"), [(ON_SUCCESS, "skipped"), (ON_DONE, "pending")])
def test_dependent_that_arrives_during_the_deletion_finds_its_parent_cancelled(parent, condition, state):
    d = being_discarded()
    d.submit(OUTSIDER, depends_on=((id_of(parent), condition),), inputs=((id_of(parent), "value"),))
    d.settle_work()
    assert (d.state(OUTSIDER), d.state(parent)) == (state, "cancelled")


def test_owner_can_be_purged_during_the_deletion():
    d = staged()
    d.fail(id_of(OWNER), d.fences[OWNER], permanent=True)
    d.execute(c.Purge(d.new_operation_id(), [id_of(OWNER)]))
    d.settle_work()
    assert list(scan(d.txn, Table.KEYS)) == []


# ---- Log formats ----


def test_older_format_starts_the_members_immediately():
    d = StagingDriver(STAGING_FORMAT - 1)
    d.send(FIRST, MEMBERS)
    assert d.start() == list(MEMBERS)


def test_submission_that_spans_the_format_switch_is_not_staged():
    d = StagingDriver(STAGING_FORMAT - 1)
    d.send(FIRST, MEMBERS, is_last=False)
    d.format = STAGING_FORMAT
    d.send(FIRST, LATER, is_first=False)
    assert d.start() == [*MEMBERS, *LATER]


def test_workflow_from_before_the_format_switch_is_kept_and_the_repeat_is_reported():
    d = StagingDriver(STAGING_FORMAT - 1)
    d.send(FIRST, MEMBERS, is_last=False)
    d.crash()
    d.format = STAGING_FORMAT
    assert d.start() == [*MEMBERS, OWNER]
    d.send(SECOND, OTHERS)
    assert d.states() == dict.fromkeys(MEMBERS, "running") | dict.fromkeys(OTHERS, "waiting")
    assert queries.explain(d.txn, id_of(OWNER), d.now_ms, None)[1]["has_repeated_workflow"]


# ---- Salvage ----


def staged_chain():
    d = StagingDriver()
    d.send(FIRST, MEMBERS[:3], options=lambda n: {"depends_on": ((id_of(n - 1), ON_SUCCESS),) * (n > MEMBERS[0])})
    return d


SITUATIONS = [staged, staged_chain, being_activated, being_discarded]


@pytest.mark.parametrize("situation", SITUATIONS)
def test_repair_does_not_change_an_intact_state(situation):
    d = situation()
    digest = d.digest()
    assert (repair(d.txn), d.digest()) == (Losses(), digest)


@pytest.mark.parametrize("situation", SITUATIONS)
@pytest.mark.parametrize("table", [Table.KEYS, Table.TASKS], ids=lambda table: table.name)
def test_no_task_stays_staged_after_the_loss_of_any_row(situation, table):
    for key, _ in scan(situation().txn, table):
        d = situation()
        d.txn.delete(table, key)
        losses = repair(d.txn)
        d.restart()
        d.apply(c.Cancel(list(losses.incomplete), 0))
        if d.state(OWNER) == "running":
            d.end(OWNER)
        for _ in range(2 * len(MEMBERS)):
            d.apply(c.DependentsStep())
            for n in d.start():
                assert situation is not being_discarded, key
                d.end(n)
        assert set(d.states().values()) <= {"completed", "cancelled", "skipped"}, key
