"""An order service on three real nodes survives an incompatible deploy and its rollback, with fallback workers."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest

from tests.integration.cluster.processes import ROOT, Process, Sandbox, eventually, start_all, tq
from tests.integration.cluster.tasks import deployed_shop as shop
from tq import Client

pytestmark = pytest.mark.release
SECONDS_MAX = 200.0


class Service:
    """The nodes, and the workers of the shop's releases."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.nodes = sandbox.brokers(3)
        self.addresses = ",".join(node.address for node in self.nodes)
        self.ledger = sandbox.folder / "ledger"
        self.ledger.touch()
        self._sandbox = sandbox
        start_all(self.nodes)

    def start(self, client: Client, name: str, release: str, *options: str) -> Process:
        environ = {"RELEASE": release, "LEDGER": str(self.ledger)}
        arguments = ("--name", name, "--concurrency", "16", *options)
        worker = self._sandbox.worker(self.addresses, shop.__name__, *arguments, name=name, environ=environ)
        worker.start()
        eventually(f"{name} has connected", lambda: name in [one.name for one in client.workers()], worker, SECONDS_MAX)
        return worker

    def replay(self, release: str, *arguments: str) -> Any:
        environ = {"RELEASE": release, "LEDGER": "/dev/null"}
        arguments = (shop.__name__, "--call-timeout", "200ms", *arguments)
        return tq("replay", *arguments, brokers=self.addresses, cwd=ROOT, **environ)

    def steps(self) -> list[tuple[str, int, str]]:
        rows = map(str.split, self.ledger.read_text().splitlines())
        return [(what, int(order), release) for what, order, release, _time in rows]

    def wait_until_suspended(self, client: Client, count: int) -> None:
        def is_suspended() -> bool:
            queues = client.queues()
            assert not client.failures()
            assert not any(queue.diverged for queue in queues)
            return sum([queue.asleep for queue in queues]) == count

        eventually(f"{count} orders are suspended", is_suspended, self.nodes[0], SECONDS_MAX)

    def deliver(self, orders: Sequence[Any], number: int) -> None:
        """Signal a parcel to each order, and wait until all have shipped it."""
        before = Counter([what for what, *_ in self.steps()])[f"ship{number}"]
        for order in orders:
            shop.parcel.send(order, number)

        def is_shipped() -> bool:
            return Counter([what for what, *_ in self.steps()])[f"ship{number}"] >= before + len(orders)

        eventually(f"parcel {number} is shipped", is_shipped, self.nodes[0], SECONDS_MAX)


def submit(first: int, count: int, parcels: int) -> list[Any]:
    kinds = [*[shop.sell] * 10, *[shop.sell_async] * 9, shop.sell_in_process]
    return [kinds[order % len(kinds)].submit(order, parcels) for order in range(first, first + count)]


@pytest.mark.timeout(1500)
def test_every_order_finishes_on_the_release_that_began_it(sandbox: Sandbox) -> None:
    service = Service(sandbox)
    with Client(service.addresses) as client, shop.app.use(client):
        first = service.start(client, "first", "1")
        old = submit(0, 1000, parcels=2)
        service.wait_until_suspended(client, 1000)

        # The deploy inserts a step.
        check = service.replay("2", "--type", "sell_in_process")
        assert (check.returncode, "--fallback" in check.stderr) == (1, True), check
        fallback = service.start(client, "kept-1", "1", "--fallback")
        second = service.start(client, "second", "2")
        first.stop()
        assert [one.name for one in client.workers() if one.more.get("fallback")] == ["kept-1"]
        new = submit(1000, 200, parcels=1)
        service.deliver(old, 1)
        service.wait_until_suspended(client, 1200)
        survey = client.submit("survey", b'{"order": 0}', content_type="application/json", delay=3600)

        # The rollback removes that step and a task type, and the leader changes meanwhile.
        kept = service.start(client, "kept-2", "2", "--fallback")
        service.start(client, "third", "1")
        second.stop()
        (leader,) = [node for node in service.nodes if node.is_leader()]
        leader.kill()
        leader.start()
        service.deliver(old[:500], 2)
        service.deliver(new, 1)
        fallback.stop()
        service.deliver(old[500:], 2)
        newest = submit(1200, 20, parcels=0)

        results = [order.result(timeout=SECONDS_MAX) for order in (*old, *new, *newest)]
        assert results == ["1"] * 1000 + ["2"] * 200 + ["1"] * 20
        check = service.replay("1")
        assert (check.returncode, check.stdout.split()[:3]) == (1, [survey.id, "survey", "fails:"]), check
        client.update(survey.id, delay=0)
        eventually("the survey has run", lambda: client.get(survey.id).state == "completed", kept, SECONDS_MAX)
        check = service.replay("1")
        assert (check.returncode, "kept-2" in check.stderr) == (0, True), check
        kept.stop()

    steps = service.steps()
    assert max(Counter([(what, order) for what, order, _release in steps]).values()) == 1
    assert {release for what, order, release in steps if 1000 <= order < 1200 or what == "survey"} == {"2"}
    assert not [what for what, *_ in steps if what == "refund"]
