"""Upgrades the previous release to the current code with ``tq cluster roll`` while tasks are submitted and run."""

import re
import shlex

import pytest

from tests.integration.cluster.processes import Sandbox, eventually
from tests.integration.cluster.replication.membership_commands import add, nodes_of
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.rolling import Cluster
from tests.integration.upgrade.versions import WAIT_S
from tq import Client
from tq.devserver.processes import pause_while_alive

pytestmark = pytest.mark.release


class Deployment(Cluster):
    """A cluster with a worker.

    Attributes:
        accepted: The IDs of the accepted tasks.
    """

    def __init__(self, sandbox: Sandbox, old: Old) -> None:
        super().__init__(sandbox, old)
        self.worker = sandbox.worker(self.brokers, "tq.samples")
        self.worker.start()
        self.accepted: list[str] = []

    def roll(self, client: Client, *arguments: str) -> tuple[int, str]:
        """Submit tasks while the command runs. Return its exit status and output."""

        def submit() -> None:
            self.accepted.append(client.submit("echo", b"x").id)
            pause_while_alive(self.worker)

        return self.run_roll(*arguments, meanwhile=submit)

    def verify_tasks(self, client: Client) -> None:
        """Assert that exactly the accepted tasks exist, and that each completed on its first attempt."""
        eventually("all tasks have finished", lambda: not client.list(state="live").tasks, self.worker, WAIT_S)
        tasks = list(client.list_all())
        assert sorted(task.id for task in tasks) == sorted(self.accepted)
        assert {(task.state, task.attempt) for task in tasks} == {("completed", 1)}


def test_roll_loses_no_task_and_cluster_can_grow(sandbox: Sandbox, previous: Old) -> None:
    deployment = Deployment(sandbox, previous)
    with Client(deployment.brokers, timeout=WAIT_S) as client:
        leader = client.cluster_status()["cluster"]["leader"]
        code, output = deployment.roll(client, deployment.command)
        assert code == 0, output
        assert re.findall(r"^(n\d) restarted .* up to date after", output, re.MULTILINE)[-1] == leader
        assert [node.starts for node in deployment.nodes] == [2, 2, 2]
        new = nodes_of(sandbox, ["n4"], deployment.nodes)
        assert "n4 is a non-voting follower, on standby" in add(new, deployment.nodes[0])
        deployment.accepted.append(client.submit("echo", b"of four").id)
        deployment.verify_tasks(client)


def test_roll_stops_at_first_node_that_fails_to_start(sandbox: Sandbox, previous: Old) -> None:
    deployment = Deployment(sandbox, previous)
    with Client(deployment.brokers, timeout=WAIT_S) as client:
        client.transfer_leadership("n3")
        deployment.broken = {"n1"}
        code, output = deployment.roll(client, deployment.command, "--within", "5s")
        assert code == 1
        assert "not up to date within 5s: n1 cannot be reached: " in output
        assert "Leader: n3" in output
        assert [node.starts for node in deployment.nodes] == [1, 1, 1]
        deployment.accepted.append(client.submit("echo", b"two go on").id)

        deployment.broken = set()
        _, resume_command = output.split("resume with: ")
        code, output = deployment.roll(client, *shlex.split(resume_command)[3:])
        assert code == 0, output
        deployment.verify_tasks(client)
