"""``tq cluster roll`` from a release to today's code, as an operator types it, while tasks come and are done."""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.integration.cluster.processes import TQ_COMMAND, Broker, Sandbox, eventually, start_all
from tests.integration.cluster.test_membership import add, nodes_of
from tests.integration.upgrade import released
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.test_upgrade import SETTINGS, WAIT_S, use_version
from tq import Client
from tq.bench.processes import pause_while_alive

pytestmark = pytest.mark.parametrize("old", [released.SECOND], ids=["25ce1269"], indirect=True)


class Site:
    """Three nodes whose machines start a broker again when it has ended, as systemd does, and a worker.

    Attributes:
        broken: nodes on which the new version does not start.
        accepted: ids of tasks.
    """

    def __init__(self, ground: Sandbox, old: Old) -> None:
        self.folder = ground.folder
        self.nodes = ground.brokers(3, SETTINGS)
        self.brokers = ",".join(node.address for node in self.nodes)
        for node in self.nodes:
            use_version(node, old)
        start_all(self.nodes)
        for node in self.nodes:
            self._keep_pid(node)
        self.worker = ground.worker(self.brokers, "tq.samples")
        self.worker.start()
        self.broken: set[str] = set()
        self.accepted: list[str] = []

    def roll(self, client: Client, *arguments: str) -> tuple[int, str]:
        """Exit code, and what was said. Meanwhile tasks come, and who was stopped starts with today's code."""
        said = self.folder / "roll.txt"
        with said.open("wb") as out:
            rolling = subprocess.Popen(
                [*TQ_COMMAND, "cluster", "roll", *arguments, "--yes", "--brokers", self.brokers], stderr=out
            )
        try:
            while rolling.poll() is None:
                self.accepted.append(client.submit("echo", b"x").id)
                for node in self.nodes:
                    if not node.alive and node.name not in self.broken:
                        self.start(node)
                pause_while_alive(self.worker)
        finally:
            rolling.kill()
            rolling.wait()
        return rolling.returncode, said.read_text()

    def start(self, node: Broker) -> None:
        use_version(node, None)
        node.start()
        self._keep_pid(node)

    def _keep_pid(self, node: Broker) -> None:
        Path(self.folder, f"{node.name}.pid").write_text(f"{node.pid}\n")

    @property
    def command(self) -> str:
        return f"kill $(cat {self.folder}/{{id}}.pid)"

    def count(self, client: Client) -> None:
        """Each task that was accepted was done, once, and there is no other."""
        eventually("all is done", lambda: not client.list(state="live").tasks, self.worker, WAIT_S)
        done = list(client.list_all())
        assert sorted(task.id for task in done) == sorted(self.accepted)
        assert {(task.state, task.attempt) for task in done} == {("completed", 1)}


def test_no_task_is_lost_or_done_twice_and_then_the_cluster_grows(ground: Sandbox, old: Old) -> None:
    site = Site(ground, old)
    with Client(site.brokers, timeout=WAIT_S) as client:
        leader = client.cluster_status()["cluster"]["leader"]
        code, said = site.roll(client, site.command)
        assert code == 0, said
        assert re.findall(r"^(n\d) restarted .* up to date after", said, re.MULTILINE)[-1] == leader
        assert [node.starts for node in site.nodes] == [2, 2, 2]
        new = nodes_of(ground, ["n4"], site.nodes)
        assert "n4 is a non-voting follower, on standby" in add(new, site.nodes[0])
        site.accepted.append(client.submit("echo", b"of four").id)
        site.count(client)


def test_a_new_version_that_does_not_start_costs_one_node(ground: Sandbox, old: Old) -> None:
    site = Site(ground, old)
    with Client(site.brokers, timeout=WAIT_S) as client:
        client.transfer_leadership("n3")
        site.broken = {"n1"}
        code, said = site.roll(client, site.command, "--within", "5s")
        assert code == 1
        assert "not up to date within 5s: n1 cannot be reached: " in said
        assert "Leader: n3" in said
        assert [node.starts for node in site.nodes] == [1, 1, 1]
        site.accepted.append(client.submit("echo", b"two go on").id)

        site.broken = set()
        _, again = said.split("resume with: ")
        code, said = site.roll(client, *shlex.split(again)[3:])
        assert code == 0, said
        site.count(client)
