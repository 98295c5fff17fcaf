"""Debouncing, where a new task replaces the one with the same key that has not started."""

from typing import Any

from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.model.enums import Feature, Outcome
from tq.model.task_spec import ON_SUCCESS, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.tasks import debounce
from tq.store import keys
from tq.store.tables import Table


def submit(n: int, **fields: Any) -> c.Submit:
    return c.Submit([encode(Spec(id=id_of(n), type="echo", payload=b"", **fields))])


class CountingTxn:
    """A transaction wrapper that counts reads."""

    def __init__(self, driver: Driver) -> None:
        self.txn = driver.txn
        self.reads = 0

    def get(self, table: Table, key: bytes) -> bytes | None:
        self.reads += 1
        return self.txn.get(table, key)


def test_latest_replacement_is_found_directly() -> None:
    driver = Driver()
    driver.submit(*range(1, 101), debounce=("k", 1_000, 0))
    txn = CountingTxn(driver)
    assert debounce.find_replacement(txn, id_of(1)) == id_of(100)  # type: ignore[arg-type]
    assert txn.reads == 3  # The task's chain, its latest task, and whether that one has been replaced too.


def test_purged_chain_leaves_no_rows() -> None:
    driver = Driver()
    driver.submit(1, 2, 3, debounce=("k", 1_000, 0))
    for n in (1, 2):
        debounce.leave_chain(driver.txn, id_of(n))
    assert driver.txn.scan(Table.KEYS, keys.successor(b""), keys.prefix_end(keys.successor(b"")), 1) == []


def test_ready_task_is_replaced_by_task_ahead_in_lane() -> None:
    driver = Driver()
    driver.submit(1)
    driver.submit(2, concurrency_key=("c", 2), debounce=("k", 1_000, 0))
    driver.now_ms += 10_000
    driver.advance(Timer.DUE)
    driver.submit(3, concurrency_key=("c", 2), fair_key="f", debounce=("k", 1, 5_000))
    assert (driver.state(2), driver.state(3)) == ("cancelled", "pending")


def test_dependent_of_purged_task_waits_for_replacement() -> None:
    driver = Driver()
    driver.execute(c.QueueSet(driver.new_operation_id(), "default", "ana", [["finished_keep_ms", 0]]))
    driver.submit(1, debounce=("k", 1_000, 0))
    driver.submit(2, depends_on=((id_of(1), ON_SUCCESS),))
    driver.apply(submit(3, debounce=("k", 1_000, 0)), c.Advance(int(Timer.KEPT), 500, 0))
    assert (driver.state(2), driver.view(2)["depends_on"]) == ("waiting", [[id_of(3), "success"]])


def test_replacement_is_retained_until_dependents_move() -> None:
    driver = Driver()
    driver.open_session(types=("echo", Feature.INPUTS))
    driver.submit(1)
    ((id, fence),) = driver.claim()
    driver.submit(2, debounce=("k", 1_000, 0))
    driver.report(id, fence, Outcome.FOLLOW, [id_of(2), "="])
    cancel, purge = c.Cancel([id_of(3)], 0), c.Purge(driver.new_operation_id(), [id_of(3)])
    responses: Any = driver.apply(submit(3, debounce=("k", 1_000, 0)), cancel, purge).responses
    assert responses[2][0][1][0] == "INVALID_STATE"
    driver.complete(*driver.claim()[0])
    assert driver.execute(c.Purge(driver.new_operation_id(), [id_of(3)]))[0][1] is None
    driver.now_ms += 2 * limits.DAY_MS
    assert driver.advance(Timer.KEPT) == 1, "the replaced one"
