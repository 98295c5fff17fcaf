"""Durable tasks on real brokers and workers that are killed.

Each order from docs/examples/durable_tasks must resume where it stopped, and be charged once or charged and refunded.
"""

import importlib
import json
from collections import Counter

import pytest

from tests.integration.cluster.processes import ROOT, SHORT_LEASES, Broker, Sandbox, eventually, start_all
from tests.support.embedded_host import create_worker
from tq import Client, WaitTimeout

PROGRAMS = ROOT / "docs" / "examples" / "durable_tasks"
MODULE = "tests.integration.cluster.tasks.order_services"
ORDERS_PER_KIND = 5
DELIVERED_KINDS = ("early", "soon", "late")  # These orders differ in when the delivery is confirmed.
REFUNDED_KINDS = ("sold-out", "lost", "cancelled")
END_SECONDS_MAX = 120.0
STEPS = [
    ("step", "charge"),
    ("step", "Shop.send"),
    ("task", "delivered"),
    ("sleep", "sleep"),
    ("step", "Shop.ask_for_review"),
]


def wait_for_leader(nodes: list[Broker]) -> Broker:
    leaders: list[Broker] = []

    def condition() -> bool:
        leaders[:] = [node for node in nodes if node.is_leader()]
        return len(leaders) == 1

    eventually("one node is the leader", condition, nodes[0])
    return leaders[0]


def describe_saga(client: Client, id: str, order: str) -> str:
    """Describe an order's task and its refunds, because a saga stays waiting until its compensations have finished."""
    refunds = [client.get(task.id) for task in client.list_all(type="durable_tasks.order.refund")]
    own = [task for task in refunds if json.dumps(order).encode() in (task.payload or b"")]
    lines = [client.steps(id), f"{len(own)} compensations were submitted"]
    for task in (client.get(id), *own):
        lines += [f"{task.type} {task.id}: {task.state}", client.explain(task.id), *task.history]
    return "\n".join(map(str, lines))


@pytest.mark.timeout(300)
@pytest.mark.parametrize("host", ["worker", pytest.param("asyncio", marks=pytest.mark.release)])
def test_each_order_has_one_idempotency_key_despite_kills(
    host: str, sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.syspath_prepend(PROGRAMS)
    program = importlib.import_module(MODULE)
    sell, delivered, delivery = program.order.sell, program.order.delivered, program.order.Delivery
    services = program.Services(sandbox.folder / "services")
    request.addfinalizer(services.server_close)
    environ = {program.SERVICES: services.server_address}

    nodes = sandbox.brokers(3, {**SHORT_LEASES, "cluster": {"profile": "fast"}})
    start_all(nodes)
    addresses = ",".join(node.address for node in nodes)
    first, second = (
        create_worker(sandbox, host, addresses, MODULE, concurrency=50, name=name, path=[PROGRAMS], environ=environ)
        for name in ("first", "second")
    )
    orders = [f"{kind}-{number}" for kind in (*DELIVERED_KINDS, *REFUNDED_KINDS) for number in range(ORDERS_PER_KIND)]
    cents = {order: 1_000 + number for number, order in enumerate(orders)}

    def deliver(kind: str) -> None:
        for order in orders:
            if order.startswith(kind):
                delivered.complete(order, delivery(f"signed {order}"))

    def paid() -> set[int]:
        return {amount for amount, _key in services.calls_to("charge")}

    with Client(addresses) as client, program.app.use(client):
        deliver("early")
        first.start()
        handles = dict(zip(orders, sell.submit_many(list(cents.items())), strict=True))
        eventually(
            "all orders are charged, with their responses delayed",
            lambda: paid() == set(cents.values()),
            first,
            END_SECONDS_MAX,
        )
        second.start()
        first.kill()
        services.responding.set()
        eventually(
            "some orders are sent", lambda: len(services.calls_to("send")) > ORDERS_PER_KIND, second, END_SECONDS_MAX
        )
        leader = wait_for_leader(nodes)
        leader.kill()
        deliver("soon")
        leader.start()
        first.start()

        def waiting() -> set[str]:
            suspended = {task.id for task in client.list_all(state="waiting")}
            return {order for order, handle in handles.items() if handle.id in suspended}

        unconfirmed = {order for order in orders if order.startswith(("late", "lost", "cancelled"))}
        eventually("the unconfirmed orders are suspended", lambda: unconfirmed <= waiting(), second, END_SECONDS_MAX)
        deliver("late")
        for number in range(ORDERS_PER_KIND):
            delivered.handle(key=f"lost-{number}").fail("lost")
            handles[f"cancelled-{number}"].cancel()
        eventually(
            "a durable sleep ends", lambda: ["late-0"] in services.calls_to("ask_for_review"), second, END_SECONDS_MAX
        )
        second.kill()
        second.start()

        for order, handle in handles.items():
            try:
                info = client.wait(handle.id, END_SECONDS_MAX)
            except WaitTimeout:
                pytest.fail(f"{order} did not finish:\n{describe_saga(client, handle.id, order)}")
            if order.startswith(DELIVERED_KINDS):
                assert handle.result() == f"signed {order}"
            else:
                assert info.state == ("cancelled" if order.startswith("cancelled") else "dead"), info
        final_states = {"completed", "dead", "cancelled"}

        def is_finished() -> bool:
            """Return whether all tasks have finished, except keyed promises that were never completed."""
            return all(task.state in final_states or task.type == "delivered" for task in client.list_all())

        def is_refunded() -> bool:
            return len({key for (key,) in services.calls_to("refund")}) >= len(REFUNDED_KINDS) * ORDERS_PER_KIND

        # After a crashed attempt, a refund can be submitted up to one lease after its order has finished.
        eventually("the failed orders are refunded", is_refunded, first, END_SECONDS_MAX)
        eventually("all tasks finish", is_finished, first, END_SECONDS_MAX)

        charges = services.calls_to("charge")
        keys = {order: {key for amount, key in charges if amount == cents[order]} for order in orders}
        assert {len(order_keys) for order_keys in keys.values()} == {1}, "each order must use one idempotency key"
        refunded = {key for (key,) in services.calls_to("refund")}
        assert refunded == set.union(*(keys[order] for order in orders if order.startswith(REFUNDED_KINDS)))
        calls = Counter(amount for amount, _key in charges)
        for order, handle in handles.items():
            attempts = client.get(handle.id, parts=4).history
            assert calls[cents[order]] <= 1 + len(attempts), "a stored step must not run again"

        steps = client.steps(handles["late-0"].id).steps
        assert [(step.kind, step.name) for step in steps] == STEPS
        reviews = services.calls_to("ask_for_review").count(["late-0"])
        rerun = client.run_again(handles["late-0"].id, steps[-1].key)
        assert sell.handle(rerun.id).result(END_SECONDS_MAX) == "signed late-0"
        assert services.calls_to("ask_for_review").count(["late-0"]) == reviews + 1
        assert services.calls_to("charge") == charges
