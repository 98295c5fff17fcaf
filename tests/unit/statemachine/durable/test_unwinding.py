"""The broker's part of an unwinding: who unwinds, repeated reports, full histories and salvage."""

import pytest

from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq import limits
from tq.model import cleanup_rows, step_record
from tq.model.enums import Feature, Outcome, ReportOutcome
from tq.model.reports import WaitBody
from tq.statemachine import commands as c
from tq.statemachine.durable import step_log
from tq.statemachine.salvage.repair import repair
from tq.statemachine.salvage.rows import Losses
from tq.statemachine.table_scan import scan
from tq.store.tables import Table

TASK, NEXT = 1, 2
ID = id_of(TASK)
SLEEP = WaitBody([], until_ms=10**15, has_progressed=True)


def running_task(*rows, features=tuple(Feature)):
    """Start a durable task. Another task waits for its order key."""
    d = Driver()
    d.execute(c.FormatUpgrade())
    d.open_session(types=("echo", *features))
    d.submit(TASK, NEXT, order_key="k")
    ((_id, fence),) = d.claim()
    append(d, fence, cleanup_rows.START_ROW, *rows)
    return d, fence


def read_rows(d):
    return [row for _time_ms, row in step_log.read(d.txn, ID, b"")[0]]


def append(d, fence, *rows):
    items = [
        [ID, fence, number, row, None, False]
        for number, row in enumerate(rows, step_log.read_header_of(d.txn, ID).record_count)
    ]
    return d.execute(c.StepsAppend(items))[1]


def report(d, fence, outcome, body=None):
    return d.execute(c.Report(SESSION, [[ID, fence, int(outcome), body]], 0))[0]


def cancel(d):
    d.execute(c.Cancel([ID], 0))
    d.execute(c.DependentsStep())


@pytest.mark.parametrize(
    ("rows", "wait", "options", "state"),
    [
        ([b"step"], SLEEP, {}, "pending"),
        ([b"step"], SLEEP.mark_settled(), {}, "cancelled"),
        ([step_record.STRICT_ROW, step_record.PRELUDE_ROW], SLEEP, {}, "cancelled"),
        ([b"step"], SLEEP, {"features": set(Feature) - {Feature.UNWINDS}}, "cancelled"),
    ],
    ids=["open", "settled", "plain", "older worker"],
)
def test_which_suspended_tasks_unwind(rows, wait, options, state):
    d, fence = running_task(*rows, **options)
    assert [report(d, fence, Outcome.WAIT, wait.encode()) for _ in "12"] == [
        ReportOutcome.APPLIED,
        ReportOutcome.ALREADY,
    ]
    cancel(d)
    assert d.state(TASK) == state


def test_record_after_a_settled_suspension_makes_the_task_unwind():
    d, fence = running_task(b"step")
    report(d, fence, Outcome.WAIT, SLEEP._replace(until_ms=0).mark_settled().encode())
    ((_id, fence),) = d.claim()
    append(d, fence, b"lock")
    report(d, fence, Outcome.RELEASE)
    cancel(d)
    assert read_rows(d)[-1] == step_record.ENDING_ROW


def unwinding_task():
    d, fence = running_task(b"step")
    report(d, fence, Outcome.WAIT, SLEEP.encode())
    cancel(d)
    return d


@pytest.mark.parametrize(("outcome", "body"), [(Outcome.CANCELLED, None), (Outcome.COMPLETE, ["t", b"result"])])
def test_task_keeps_its_outcome_whatever_the_worker_reports(outcome, body):
    d = unwinding_task()
    ((_id, fence),) = d.claim()
    assert [report(d, fence, outcome, body) for _ in "12"] == [ReportOutcome.APPLIED, ReportOutcome.ALREADY]
    assert (d.state(TASK), d.state(NEXT), read_rows(d)[-1]) == ("cancelled", "pending", b"step")


def test_full_history_has_room_for_the_cleanup(monkeypatch):
    monkeypatch.setattr(limits, "STEP_LOG_ROWS_MAX", 2)
    d = unwinding_task()
    ((_id, fence),) = d.claim()
    assert append(d, fence, b"unlock") == [ReportOutcome.APPLIED]


def test_unwinding_ends_after_a_salvage_without_any_one_row():
    intact = unwinding_task()
    digest = intact.digest()
    assert (repair(intact.txn), intact.digest()) == (Losses(), digest)
    for table in (Table.KEYS, Table.HISTORY, Table.TASKS, Table.SPECS):
        for key, _ in scan(intact.txn, table):
            d = unwinding_task()
            d.txn.delete(table, key)
            losses = repair(d.txn)
            d.restart()
            d.apply(c.Cancel([*losses.incomplete, ID], 0), c.SessionClose(SESSION), c.DependentsStep())
            d.open_session(types=("echo", *Feature))
            while held := d.claim():
                d.complete(*held[0])
            assert d.state(TASK) in ("dead", "cancelled"), key
