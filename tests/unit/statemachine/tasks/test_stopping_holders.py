"""Salvage of a state in which a task waits for the cancelled holder of its unique key."""

import pytest

from tests.unit.statemachine.driver import id_of
from tests.unit.statemachine.limits.limit_driver import LimitDriver
from tq.model.enums import Outcome
from tq.model.task_spec import UNIQUE_RUNNING
from tq.statemachine import commands as c
from tq.statemachine.salvage.repair import repair
from tq.statemachine.salvage.rows import Losses
from tq.statemachine.table_scan import scan
from tq.store.tables import Table

OLD, NEW = 1, 2


def submit_successor():
    d = LimitDriver()
    d.add([OLD], unique=("k", UNIQUE_RUNNING))
    d.start()
    d.execute(c.Cancel([id_of(OLD)], 10_000))
    d.submit(NEW, unique=("k", UNIQUE_RUNNING), order_key="o")
    assert d.state(NEW) == "scheduled"
    return d


def test_repair_does_not_change_an_intact_wait():
    d = submit_successor()
    digest = d.digest()
    assert (repair(d.txn), d.digest()) == (Losses(), digest)


@pytest.mark.parametrize("table", [Table.KEYS, Table.TIMERS, Table.TASKS], ids=lambda table: table.name)
def test_successor_starts_after_the_loss_of_any_other_row(table):
    for key in [key for key, _ in scan(submit_successor().txn, table) if key != id_of(NEW)]:
        d = submit_successor()
        d.txn.delete(table, key)
        losses = repair(d.txn)
        d.restart()
        d.apply(c.Cancel(list(losses.incomplete), 0))
        d.end(OLD, Outcome.CANCELLED)
        d.now_ms += 1_000
        d.apply(c.Advance(int(c.Timer.DUE), 100, 0))
        assert d.start() == [NEW], key
