"""Salvage of a state in which a retried task has yet to restart the workflow that it returned."""

import pytest

from tests.unit.statemachine.driver import id_of
from tests.unit.statemachine.limits.limit_driver import LimitDriver
from tq.model.enums import Outcome
from tq.model.task_spec import ON_SUCCESS, Spec, encode
from tq.model.workflow_parts import PartRole
from tq.statemachine import commands as c
from tq.statemachine.salvage.repair import repair
from tq.statemachine.salvage.rows import Losses
from tq.statemachine.table_scan import scan
from tq.store.tables import Table

OWNER, FIRST, LAST = 1, 2, 3


def retry_while_a_part_is_stopping():
    d = LimitDriver()
    d.add([OWNER])
    d.start()
    specs = [Spec(id_of(FIRST), "echo", b""), Spec(id_of(LAST), "echo", b"", depends_on=((id_of(FIRST), ON_SUCCESS),))]
    batch = [id_of(LAST), 0, [[0, int(PartRole.STEP)], [1, int(PartRole.STEP)]], True, [id_of(OWNER), d.fences[OWNER]]]
    d.execute(c.SubmitParts(list(map(encode, specs)), True, batch=batch))
    d.end(OWNER, Outcome.FOLLOW, [id_of(LAST), ""])
    assert d.start() == [FIRST]
    d.execute(c.Cancel([id_of(OWNER)], 10_000))
    d.execute(c.Retry(d.new_operation_id(), [id_of(OWNER)]))
    assert [d.state(n) for n in (OWNER, FIRST, LAST)] == ["waiting", "running", "cancelled"]
    return d


def test_repair_does_not_change_an_intact_retry():
    d = retry_while_a_part_is_stopping()
    digest = d.digest()
    assert (repair(d.txn), d.digest()) == (Losses(), digest)


@pytest.mark.parametrize("table", [Table.KEYS, Table.TIMERS], ids=lambda table: table.name)
def test_owner_finishes_after_the_loss_of_any_row(table):
    for key, _ in scan(retry_while_a_part_is_stopping().txn, table):
        d = retry_while_a_part_is_stopping()
        d.txn.delete(table, key)
        losses = repair(d.txn)
        d.restart()
        d.apply(c.Cancel(list(losses.incomplete), 0), c.DependentsStep())
        d.end(FIRST, Outcome.CANCELLED)
        for _ in range(4):
            d.now_ms += 1_000
            d.apply(c.Advance(int(c.Timer.PARKED_WORK), 100, 0), c.DependentsStep())
            for n in d.start():
                d.end(n)
        assert d.state(OWNER) in ("completed", "cancelled", "dead"), key
        assert d.state(OWNER) == "completed" or table is Table.KEYS, key
