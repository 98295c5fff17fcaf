"""The cleanup of a task with ``wait_for_cleanup``: races, restricted keys, log formats and salvage."""

import pytest

from tests.support.explanations import explain
from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq.errors import InvalidState, StaleFence
from tq.model import cleanup_rows, step_record
from tq.model.enums import Feature, ReportOutcome
from tq.model.task_spec import Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.salvage.repair import repair
from tq.statemachine.salvage.rows import Losses
from tq.statemachine.table_scan import scan
from tq.store.tables import Table

SAGA, CHILD, NEXT, UNDO = 1, 2, 3, 10


def running_saga(queues=()):
    """Start a saga that has a compensation and is about to submit a child. Another task waits for its key."""
    d = Driver()
    d.execute(c.FormatUpgrade())
    d.open_session(types=("echo", *Feature))
    d.submit(SAGA, NEXT, order_key="k")
    ((id, fence),) = d.claim()
    (children,) = cleanup_rows.encode_children([id_of(CHILD)])
    undo = encode(Spec(id_of(UNDO), "echo", b"", order_key="k"))
    rows = [(cleanup_rows.START_ROW, None), (b"step", undo), (cleanup_rows.restrict(children, queues), None)]
    rows.append((step_record.SETTLED_ROW, None))  # It does not unwind.
    d.execute(c.StepsAppend([[id, fence, number, *row, False] for number, row in enumerate(rows)]))
    return d, fence


def submit_child(d, queue="default"):
    return d.execute(c.SubmitChildren([encode(Spec(id_of(CHILD), "echo", b"", queue))], parent=id_of(SAGA)))


def run_all(d):
    ran = []
    while held := d.claim():
        for id, fence in held:
            ran.append(id[-1])
            d.complete(id, fence)
    return ran


def test_late_requests_do_not_disturb_the_cleanup():
    d, fence = running_saga()
    d.fail(id_of(SAGA), fence, permanent=True)
    assert d.fail(id_of(SAGA), fence, permanent=True) == ReportOutcome.ALREADY
    assert isinstance(submit_child(d), StaleFence)
    assert isinstance(d.execute(c.Signal(d.new_operation_id(), id_of(SAGA), "go", "", b"")), InvalidState)
    assert (run_all(d), d.state(SAGA)) == ([UNDO, NEXT], "dead")
    assert isinstance(submit_child(d), StaleFence)


@pytest.mark.parametrize(("queues", "state"), [(["default"], "pending"), (["default", "oth*"], "cancelled")])
def test_restricted_worker_cancels_only_children_in_its_queues(queues, state):
    d, fence = running_saga(queues)
    submit_child(d, "other")
    d.fail(id_of(SAGA), fence, permanent=True)
    assert d.state(CHILD) == state


def test_explanation_does_not_reveal_hidden_tasks():
    d, fence = running_saga(["default"])
    submit_child(d, "other")
    d.fail(id_of(SAGA), fence, permanent=True)
    for status in ("running", "complete"):
        why, facts = explain(d.txn, id_of(SAGA), d.now_ms, None, lambda id: id == id_of(SAGA))
        assert facts["cleanup"] == status
        assert not [n for n in (CHILD, UNDO) if id_of(n).hex() in why or repr(id_of(n)) in repr(facts)]
        run_all(d)


def in_phase(phase):
    d, fence = running_saga()
    submit_child(d)
    if phase == "waiting for the child":
        d.claim()
    if phase != "running":
        d.fail(id_of(SAGA), fence, permanent=True)
    return d


@pytest.mark.parametrize("phase", ["running", "waiting for the child", "compensating"])
def test_cleanup_ends_after_a_salvage_without_any_one_row(phase):
    intact = in_phase(phase)
    digest = intact.digest()
    assert (repair(intact.txn), intact.digest()) == (Losses(), digest)
    for table in (Table.KEYS, Table.HISTORY, Table.TASKS, Table.SPECS):
        for key, _ in scan(intact.txn, table):
            d = in_phase(phase)
            d.txn.delete(table, key)
            losses = repair(d.txn)
            d.restart()
            d.apply(c.Cancel([*losses.incomplete, id_of(SAGA)], 0), c.SessionClose(SESSION), c.DependentsStep())
            d.open_session(types=("echo", *Feature))
            ran = run_all(d)
            assert d.state(SAGA) in ("dead", "cancelled"), key
            assert ran == [UNDO, NEXT] or losses != Losses(), key


def test_retry_continues_if_a_cancelled_child_was_purged():
    d = Driver()
    d.open_session(types=("echo", *Feature))
    d.submit(SAGA)
    ((id, fence),) = d.claim()
    rows = [cleanup_rows.START_ROW, *cleanup_rows.encode_children([id_of(CHILD)])]
    d.execute(c.StepsAppend([[id, fence, number, row, None, False] for number, row in enumerate(rows)]))
    d.submit(CHILD)
    d.fail(id, fence, permanent=True)
    ((_state, error),) = d.execute(c.Purge(d.new_operation_id(), [id_of(CHILD)]))
    d.execute(c.Retry(d.new_operation_id(), [id]))
    assert (error, run_all(d)) == (None, [SAGA])


def test_salvage_does_not_start_a_delayed_cleanup_twice():
    d, fence = running_saga()
    d.execute(c.Cancel([id_of(SAGA)], 1))
    d.now_ms += 1
    d.advance(c.Timer.GRACE)  # The compensation now waits for a lease, because its step may still be running.
    digest = d.digest()
    assert (repair(d.txn), d.digest(), run_all(d)) == (Losses(), digest, [])
    d.execute(c.OverrunsEnd(SESSION, [[id_of(SAGA), fence]]))
    d.now_ms += d.settings.lease_ms
    d.advance(c.Timer.UNDO)
    assert run_all(d) == [UNDO, NEXT]
