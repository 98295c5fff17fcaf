"""Follows ``docs/releases/upgrading.md`` under load, while durable tasks are suspended and paused."""

import shutil
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integration.cluster.processes import Process, Sandbox, eventually, tq_within
from tests.integration.upgrade import busy_shop, released
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.rolling import Cluster
from tests.integration.upgrade.suspended import take_effects
from tests.integration.upgrade.versions import WAIT_S, is_caught_up, read_digest, read_formats, run
from tq import Client
from tq.devserver.processes import pause_while_alive

AUTHORS = released.RELEASES[released.RELEASES.index(released.FOURTH) :]
"""The releases whose worker starts the durable tasks."""
RESULTS = {"timer": b"100", "promise": b"101", "signal": b"101", "child": b"201"}
"""The result of ``busy_shop.held`` for each kind of wait."""
RESOLUTIONS = {
    "use-recorded": ["charge", "ship"],
    "run-new": ["charge", "check", "ship"],
    "skip": ["check", "charge", "ship"],
}
"""The effects of ``busy_shop.edited`` for each resolution."""
SUBMIT_LIMITED = """
import os
os.environ["DEPLOY"] = "3"
from busy_shop import limited
print(limited.submit().id, limited.submit().id)
"""


class Shop:
    """Runs the workers and clients of ``busy_shop.py``. Its clients run the previous release.

    Attributes:
        ids: The IDs of the suspended and paused tasks, by order.
    """

    def __init__(self, sandbox: Sandbox, old: Old, cluster: Cluster, client: Client) -> None:
        self.sandbox, self.old, self.cluster, self.client = sandbox, old, cluster, client
        shutil.copy(busy_shop.__file__, sandbox.folder)
        self.load = sandbox.process(
            "load", [sys.executable, "busy_shop.py"], [old.code], {"TQ_BROKERS": cluster.brokers}
        )
        self.ids: dict[str, str] = {}

    def start_worker(self, name: str, code: Path | None, deploy: int) -> Process:
        """Start a worker and wait until it has registered. ``code`` is a release's directory, or None."""
        worker = self.sandbox.worker(
            self.cluster.brokers,
            "busy_shop",
            "--name",
            name,
            "--concurrency",
            "16",
            name=name,
            path=[*filter(None, [code]), self.sandbox.folder],
            environ={"DEPLOY": str(deploy)},
        )
        worker.start()
        eventually(f"{name} has registered", lambda: name in [w.name for w in self.client.workers()], worker, WAIT_S)
        return worker

    def run_client(self, *statements: str) -> list[str]:
        return run("\n".join(["from busy_shop import *", *statements]), self.cluster.brokers, self.old.code).split()

    def wait_for(self, description: str, condition: Callable[[], bool]) -> None:
        eventually(description, condition, self.load, WAIT_S)

    def wait_for_reason(self, reason: str, orders: list[str]) -> None:
        """Wait for each task in turn, because timers and automatic tries wake the tasks at different times."""
        for order in orders:
            self.wait_for(f"{order} is {reason}", lambda id=self.ids[order]: self.client.get(id).reason == reason)

    def wait_for_load(self) -> None:
        """Wait until the current brokers and workers have completed more of the load's durable tasks."""

        def count() -> int:
            return sum(1 for _ in self.client.list_all(type="sell", state="completed"))

        target = count() + 3
        self.wait_for("the load makes progress", lambda: count() >= target)

    def suspend(self, orders: list[str]) -> None:
        """Submit a ``held`` task for each order, which is named GROUP-WAIT, and the ``edited`` tasks."""
        calls = {order: f"held.submit({order!r}, {order.split('-')[1]!r})" for order in orders}
        calls |= {resolution: f"edited.submit({resolution!r})" for resolution in RESOLUTIONS}
        self.ids = dict(zip(calls, self.run_client(*(f"print({call}.id)" for call in calls.values())), strict=True))
        self.wait_for_reason("asleep", list(self.ids))

    def wake(self, group: str) -> None:
        self.run_client(
            f"approved.complete('{group}-promise', 1)",
            f"approved.complete('{group}-child-child', 1)",
            f"paid.send({self.ids[f'{group}-signal']!r}, 1)",
        )

    def verify_results(self, orders: list[str]) -> None:
        for order in orders:
            assert self.client.wait(self.ids[order], WAIT_S).result == RESULTS[order.split("-")[1]], order

    def resolve(self, order: str, action: str) -> None:
        result = tq_within("resolve", self.ids[order], action, brokers=self.cluster.brokers)
        assert result.returncode == 0, result.stderr


def stop(worker: Process) -> None:
    assert worker.stop(WAIT_S) == 0, worker.tail()


@pytest.mark.parametrize("author", AUTHORS, ids=lambda release: f"histories of {release.commit}")
def test_upgrade_under_load_keeps_suspended_and_paused_tasks(
    sandbox: Sandbox, previous: Old, unpack_release: Callable[[released.Release], Old], author: released.Release
) -> None:
    early = ["early-promise", "early-signal", "early-child"]  # Old workers resume these tasks on upgraded brokers.
    late = [f"late-{wait}" for wait in RESULTS]  # Upgraded workers resume these tasks.
    paused = list(RESOLUTIONS)
    cluster = Cluster(sandbox, previous)
    with Client(cluster.brokers, timeout=WAIT_S) as client:
        shop = Shop(sandbox, previous, cluster, client)

        # Old workers suspend the tasks, and pause some of them after a deploy.
        first_worker = shop.start_worker("first", unpack_release(author).code, deploy=1)
        shop.load.start()
        shop.suspend(early + late)
        old_workers = [shop.start_worker(f"old-{number}", previous.code, deploy=2) for number in (1, 2)]
        stop(first_worker)
        shop.run_client(*(f"paid.send({shop.ids[order]!r}, 1)" for order in paused))
        shop.wait_for_reason("diverged", paused)
        old_versions = {node["version"] for node in client.cluster_status()["nodes"]}

        # Upgrade the brokers.
        assert read_formats(client) == {previous.release.formats}
        code, output = cluster.run_roll(cluster.command, meanwhile=lambda: pause_while_alive(shop.load))
        assert code == 0, output
        assert old_versions.isdisjoint(node["version"] for node in client.cluster_status()["nodes"])
        shop.wait_for_reason("asleep", early + late)
        shop.wake("early")
        shop.verify_results(early)
        shop.wait_for_load()

        # Upgrade the workers.
        for number, old_worker in enumerate(old_workers, 1):
            shop.start_worker(f"new-{number}", None, deploy=2)
            stop(old_worker)
            shop.wait_for_load()
        shop.wait_for_reason("asleep", late)
        (sandbox.folder / busy_shop.STOP_TIMER).touch()

        # An upgraded worker pauses the same tasks again.
        shop.wait_for_reason("diverged", paused)
        fences = {shop.ids[order]: client.get(shop.ids[order]).fence for order in paused}
        for order in paused:
            shop.resolve(order, "retry")
        shop.wait_for("the tasks have run", lambda: all(client.get(id).fence > fences[id] for id in fences))
        shop.wait_for_reason("diverged", paused)

        # The upgraded cluster enforces a new limit.
        shop.start_worker("limiting", None, deploy=3)
        allowed, blocked = run(SUBMIT_LIMITED, cluster.brokers, None).split()
        assert client.wait(allowed, WAIT_S).state == "completed"
        shop.wait_for_load()
        assert client.get(blocked).state == "pending"
        client.set_limit("daily", rate="100/s")
        assert client.wait(blocked, WAIT_S).state == "completed"

        # The histories that the old release wrote continue.
        shop.wake("late")
        shop.wait_for_reason("diverged", paused)
        for order in paused:
            shop.resolve(order, order)
        shop.verify_results(late)
        assert [client.wait(shop.ids[order], WAIT_S).result for order in paused] == [b"101"] * len(paused)

        (sandbox.folder / busy_shop.STOP_LOAD).touch()
        assert shop.load.wait(WAIT_S) == 0, shop.load.tail()
        sold = int(shop.load.last_line())
        children = ["early-child-child", "late-child-child"]
        orders = [*early, *late, *children, *(f"load-{number}" for number in range(sold))]
        assert take_effects(sandbox) == {order: ["charge", "ship"] for order in orders} | RESOLUTIONS
        tasks = list(client.list_all())
        assert {task.state for task in tasks} == {"completed"}
        assert Counter(task.type for task in tasks) == {
            "sell": sold,
            "double": 2 * sold,
            "held": len(early + late + children),
            "approved": 4,
            "edited": 3,
            "limited": 2,
        }

        for process in sandbox.processes:
            if process.alive and process not in cluster.nodes:
                stop(process)
        eventually("all nodes are caught up and idle", lambda: is_caught_up(client), cluster.nodes[0], WAIT_S)
        assert read_formats(client) == {previous.release.formats}
    for node in cluster.nodes:
        node.kill()
    assert len({read_digest(sandbox.folder, node) for node in cluster.nodes}) == 1
