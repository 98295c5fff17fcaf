"""Durable tasks on real brokers and workers that are killed.

Each order from docs/examples/long_work must resume where it stopped, and be charged once or charged and refunded.
"""

from __future__ import annotations

import importlib
from collections import Counter

import pytest

from tests.integration.cluster.processes import ROOT, SHORT_LEASES, Broker, Sandbox, eventually, start_all
from tq import Client

PROGRAMS = ROOT / "docs" / "examples" / "long_work"
MODULE = "tests.integration.cluster.order_services"
EACH = 5  # orders of a kind
KEPT = ("early", "soon", "late")  # what becomes of them: when the carrier answers
GIVEN_BACK = ("sold-out", "lost", "cancelled")
END_SECONDS_MAX = 120.0
STEPS = [
    ("step", "charge"),
    ("step", "Shop.send"),
    ("task", "delivered"),
    ("sleep", "sleep"),
    ("step", "Shop.ask_for_review"),
]


def leader_of(nodes: list[Broker]) -> Broker:
    found: list[Broker] = []

    def look() -> bool:
        found[:] = [node for node in nodes if node.is_leader()]
        return len(found) == 1

    eventually("one node leads", look, nodes[0])
    return found[0]


@pytest.mark.timeout(300)
def test_orders_are_paid_once_whoever_dies(
    ground: Sandbox, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.syspath_prepend(PROGRAMS)
    program = importlib.import_module(MODULE)
    sell, delivered, delivery = program.order.sell, program.order.delivered, program.order.Delivery
    services = program.Services(ground.folder / "services")
    request.addfinalizer(services.server_close)
    environ = {program.SERVICES: services.server_address}

    nodes = ground.brokers(3, {**SHORT_LEASES, "cluster": {"profile": "fast"}})
    start_all(nodes)
    addresses = ",".join(node.address for node in nodes)
    first, second = (
        ground.worker(addresses, MODULE, "--concurrency", "50", name=name, path=[ROOT, PROGRAMS], environ=environ)
        for name in ("first", "second")
    )
    orders = [f"{kind}-{number}" for kind in (*KEPT, *GIVEN_BACK) for number in range(EACH)]
    cents = {order: 1_000 + number for number, order in enumerate(orders)}

    def deliver(kind: str) -> None:
        for order in orders:
            if order.startswith(kind):
                delivered.complete(order, delivery(f"signed {order}"))

    def paid() -> set[int]:
        return {amount for amount, _key in services.of("charge")}

    with Client(addresses) as client, program.app.use(client):
        deliver("early")
        first.start()
        handles = dict(zip(orders, sell.submit_many(list(cents.items())), strict=True))
        eventually(
            "all are paid, and no receipt has come", lambda: paid() == set(cents.values()), first, END_SECONDS_MAX
        )
        second.start()
        first.kill()
        services.answers.set()
        eventually("some are sent", lambda: len(services.of("send")) > EACH, second, END_SECONDS_MAX)
        leader = leader_of(nodes)
        leader.kill()
        deliver("soon")
        leader.start()
        first.start()

        def waiting() -> set[str]:
            asleep = {task.id for task in client.list_all(state="waiting")}
            return {order for order, handle in handles.items() if handle.id in asleep}

        unanswered = {order for order in orders if order.startswith(("late", "lost", "cancelled"))}
        eventually("those without an answer take no worker", lambda: unanswered <= waiting(), second, END_SECONDS_MAX)
        deliver("late")
        for number in range(EACH):
            delivered.handle(key=f"lost-{number}").fail("lost")
            handles[f"cancelled-{number}"].cancel()
        eventually("a sleep is over", lambda: ["late-0"] in services.of("ask_for_review"), second, END_SECONDS_MAX)
        second.kill()
        second.start()

        for order, handle in handles.items():
            ended = client.wait(handle.id, END_SECONDS_MAX)
            if order.startswith(KEPT):
                assert handle.result() == f"signed {order}"
            else:
                assert ended.state == ("cancelled" if order.startswith("cancelled") else "dead"), ended
        ends = {"completed", "dead", "cancelled"}

        def is_over() -> bool:
            """Those questions stay that have a key and no answer."""
            return all(task.state in ends or task.type == "delivered" for task in client.list_all())

        eventually("nothing is left to do", is_over, first, END_SECONDS_MAX)

        charges = services.of("charge")
        keys = {order: {key for amount, key in charges if amount == cents[order]} for order in orders}
        assert {len(of_one) for of_one in keys.values()} == {1}, "each is one charge for the bank"
        given_back = {key for (key,) in services.of("give_back")}
        assert given_back == set.union(*(keys[order] for order in orders if order.startswith(GIVEN_BACK)))
        calls = Counter(amount for amount, _key in charges)
        for order, handle in handles.items():
            lost = client.get(handle.id, parts=4).history
            assert calls[cents[order]] <= 1 + len(lost), "a receipt that is remembered is not asked for again"

        steps = client.steps(handles["late-0"].id).steps
        assert [(step.kind, step.name) for step in steps] == STEPS
        reviews = services.of("ask_for_review").count(["late-0"])
        again = client.run_again(handles["late-0"].id, steps[-1].key)
        assert sell.handle(again.id).result(END_SECONDS_MAX) == "signed late-0"
        assert services.of("ask_for_review").count(["late-0"]) == reviews + 1
        assert services.of("charge") == charges
