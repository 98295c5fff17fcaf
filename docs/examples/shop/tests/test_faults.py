"""Fault injection tests. Tasks run at least once, so a charge needs an idempotency key."""

from collections.abc import Iterator

import pytest
from fakes import FakeMailer
from shop.models import Order
from shop.services import Bank
from shop.tasks import app, charge, send_receipt

from tq import App
from tq.contrib.outbox import Relay
from tq.testing import Cluster, cluster


class BankWithoutKeys(Bank):
    async def charge(self, card: str, cents: int, key: str | None = None) -> str:
        return await super().charge(card, cents)


@pytest.fixture
def nodes(tq_app: App) -> Iterator[Cluster]:
    """Return a cluster that has no worker yet."""
    with cluster(lease=5) as nodes:
        nodes.use(tq_app)
        yield nodes


def test_tasks_survive_leader_failure(tq_cluster: Cluster, mailer: FakeMailer) -> None:
    handles = [send_receipt.submit("a@example.org", f"R{number}") for number in range(10)]
    tq_cluster.kill("leader")
    for handle in handles:
        handle.result(timeout=60)
    assert len(set(mailer.sent)) == len(mailer.sent) == 10


def die_after_charging(nodes: Cluster, order: Order) -> str:
    """Kill a worker after it charges the card but before it reports the result. Return the retry's receipt."""
    nodes.worker(app, name="first").kill("handled")
    handle = charge.submit(order)
    nodes.run_until_idle()
    nodes.worker(app, name="second")
    receipt = handle.result(timeout=60)
    assert handle.status().crashes == 1
    return receipt


def test_crash_with_a_key_charges_once(nodes: Cluster, order: Order, bank: Bank, relay: Relay) -> None:
    assert die_after_charging(nodes, order) == "R1"
    assert bank.statement == [("4242", 1999)]
    assert relay.send() == 1  # Only the first attempt has submitted a receipt.


@pytest.mark.parametrize("bank", [BankWithoutKeys()])
def test_crash_without_a_key_charges_twice(nodes: Cluster, order: Order, bank: Bank) -> None:
    assert die_after_charging(nodes, order) == "R2"
    assert bank.statement == [("4242", 1999), ("4242", 1999)]


def test_partitioned_worker_loses_its_task(nodes: Cluster, order: Order, bank: Bank) -> None:
    partitioned = nodes.worker(app, name="partitioned")
    partitioned.freeze()
    handle = charge.submit(order)
    nodes.partition([partitioned], nodes.nodes)
    partitioned.thaw()
    nodes.advance(10)
    assert handle.status().state == "pending"
    nodes.worker(app, name="other")
    assert handle.result(timeout=60) == "R1"
    nodes.heal()
    nodes.advance(10)
    assert bank.statement == [("4242", 1999)]
