"""Fault injection tests. Tasks run at least once, so a charge needs an idempotency key."""

from __future__ import annotations

from shop import bank
from shop.tasks import Order, app, charge, charge_naively

from tq.testing import Cluster, cluster

ORDER = Order(1, "4242", 1999, "a@example.org")


def test_tasks_survive_leader_failure(tq_cluster: Cluster) -> None:
    handles = [charge.submit(Order(number, "4242", 100, "a@example.org")) for number in range(10)]
    tq_cluster.kill("leader")
    assert sorted(handle.result(timeout=60) for handle in handles) == sorted(f"R{number}" for number in range(1, 11))
    assert len(bank.BANK.statement) == 10


def die_after_charging(task: object) -> str:
    """Kill a worker after it charges the card but before it reports the result. Return the retry's receipt."""
    with cluster(lease=5) as nodes:
        nodes.use(app)
        nodes.worker(app, name="first").kill("handled")
        handle = task.submit(ORDER)  # type: ignore[attr-defined]
        nodes.run_until_idle()
        nodes.worker(app, name="second")
        receipt: str = handle.result(timeout=60)
        assert handle.status().crashes == 1
        return receipt


def test_crash_with_a_key_charges_once() -> None:
    assert die_after_charging(charge) == "R1"
    assert bank.BANK.statement == [("4242", 1999)]


def test_crash_without_a_key_charges_twice() -> None:
    """Demonstrate the bug in ``charge_naively``."""
    assert die_after_charging(charge_naively) == "R2"
    assert bank.BANK.statement == [("4242", 1999), ("4242", 1999)]


def test_partitioned_worker_loses_its_task() -> None:
    with cluster(lease=5) as nodes:
        nodes.use(app)
        cut_off = nodes.worker(app, name="cut-off")
        cut_off.freeze()
        handle = charge.submit(ORDER)
        nodes.partition([cut_off], nodes.nodes)
        cut_off.thaw()
        nodes.advance(10)
        assert handle.status().state == "pending"
        nodes.worker(app, name="other")
        assert handle.result(timeout=60) == "R1"
        nodes.heal()
        nodes.advance(10)
        assert bank.BANK.statement == [("4242", 1999)]
