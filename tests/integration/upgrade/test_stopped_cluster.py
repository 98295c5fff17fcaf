"""A cluster of an older release is killed, and all its nodes are upgraded together."""

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually, start_all
from tests.integration.upgrade import basic_workload, released, workflow_workload
from tests.integration.upgrade.conftest import OLDER_RELEASES, Old
from tests.integration.upgrade.versions import HERE, SETTINGS, WAIT_S, is_caught_up, read_digest, run, use_version
from tq import Client, NotFound
from tq.statemachine.log_formats import OLDEST_LIVE

UNCOMMITTED_ID = "00000000-0000-4000-8000-000000000001"
"""The task whose submission reaches only the last leader's log."""
CHECKPOINT_MS = (100, 1_000, 10_000)
DYING_LEADER = """
import os, signal, sys
from tq.broker.leader.leadership import Leadership
from tq.broker.leader.proposer import Proposer
from tq.cli.main import main
from tq.raft.node import Node

def die(*_arguments):
    os.kill(os.getpid(), signal.SIGKILL)

def die_once_synced(proposer, before_turn=Proposer.before_turn):
    node = proposer._node
    if proposer.statistics().entries and node.journal.durable_index == node.last_index:
        die()
    has_rejected = before_turn(proposer)
    if proposer.statistics().entries:
        node.send = lambda _peer, _message: None
    return has_rejected

# On a busy machine, this node would otherwise give up the leadership while it applies its backlog.
assert Node._hand_over
Node._hand_over = lambda _node, _now_s: None

if os.environ["DIE_WHEN"] == "synced":
    Proposer.before_turn = die_once_synced
else:
    assert Leadership._on_first_entry_applied  # Fails if the patched name no longer exists.
    Leadership._on_first_entry_applied = die
sys.exit(main())
"""
"""A broker that is killed when its first entry as the leader is only on its own disk, or has just been applied."""


class KilledCluster:
    """Three nodes whose checkpoints and logs differ.

    Attributes:
        behind: The node that missed half of the tasks.
        middle: The node that has every acknowledged request.
        ahead: The last leader, which also has an uncommitted submission.
    """

    def __init__(self, sandbox: Sandbox, old: Old, client_code: Path) -> None:
        self.old = old
        self._folder = sandbox.folder
        # With the default election timeout, the leader accepts the last submission even on a busy machine.
        self.nodes = sandbox.brokers(3, {**SETTINGS, "cluster": {}})
        for node, checkpoint_ms in zip(self.nodes, CHECKPOINT_MS, strict=True):
            node.environ["TQ_STORAGE__CHECKPOINT_MS"] = str(checkpoint_ms)
            use_version(node, old)
        start_all(self.nodes)
        processes = json.dumps({node.name: [node.address, node.pid] for node in self.nodes})
        program = (HERE / "crashing_workload.py").read_text()
        output = run(program, self.nodes[0].address, client_code, [processes, old.workload_kind, UNCOMMITTED_ID])
        names, self._ids, self._flows = json.loads(output)
        by_name = {node.name: node for node in self.nodes}
        self.behind, self.middle, self.ahead = (by_name[name] for name in names)
        for node in self.nodes:
            node.wait(WAIT_S)
            node.environ |= {"TQ_STORAGE__CHECKPOINT_MS": "100", "TQ_CLUSTER__PROFILE": "fast"}
            shutil.copytree(node.data, self._folder / f"{node.name}-old", ignore=shutil.ignore_patterns("*.sock"))

    def reset(self) -> None:
        """Put the old directories back, and select the current code."""
        for node in self.nodes:
            if node.alive:
                node.kill()
            shutil.rmtree(node.data)
            shutil.copytree(self._folder / f"{node.name}-old", node.data)
            use_version(node, None)

    def verify_tasks(self, *nodes: Broker) -> bool:
        """Check all acknowledged work, and return whether the uncommitted task exists."""
        with Client([node.address for node in nodes], timeout=WAIT_S) as client:
            client.submit("work", queue="upgraded")
            for ids in self._ids:
                basic_workload.verify(client, ids)
            if self._flows is not None:
                workflow_workload.verify(client, "flows", self._flows)
                workflow_workload.finish(client, "flows", self._flows)
            try:
                return client.get(UNCOMMITTED_ID).state == "pending"
            except NotFound:
                return False

    def verify_replicas(self, folder: Path) -> None:
        with Client([node.address for node in self.nodes], timeout=WAIT_S) as client:
            eventually("all nodes are caught up and idle", lambda: is_caught_up(client), self.ahead, WAIT_S)
            assert [node["log_format"] for node in client.cluster_status()["nodes"]] == [OLDEST_LIVE] * 3
        for node in self.nodes:
            node.kill()
        assert len({read_digest(folder, node) for node in self.nodes}) == 1


@pytest.fixture(scope="module", params=OLDER_RELEASES)
def killed(
    request: pytest.FixtureRequest, unpack_release: Callable[[released.Release], Old], tolerant_client: Old
) -> Iterator[KilledCluster]:
    with Sandbox() as sandbox:
        yield KilledCluster(sandbox, unpack_release(released.find(request.param)), tolerant_client.code)


@pytest.fixture
def cluster(killed: KilledCluster) -> KilledCluster:
    killed.reset()
    return killed


@pytest.mark.parametrize("has_longest_log", [True, False], ids=["tail kept", "tail discarded"])
def test_each_eligible_node_opens_the_cluster_without_the_other(
    cluster: KilledCluster, has_longest_log: bool, tmp_path: Path
) -> None:
    leader, missing = (cluster.ahead, cluster.middle) if has_longest_log else (cluster.middle, cluster.ahead)
    start_all([leader, cluster.behind])
    assert cluster.verify_tasks(leader, cluster.behind) is has_longest_log

    use_version(missing, cluster.old)
    missing.start()
    assert missing.wait(WAIT_S) != 0
    use_version(missing, None)
    missing.start_ready()
    cluster.verify_replicas(tmp_path)


@pytest.mark.parametrize("moment", ["synced", "applied"])
def test_leader_is_killed_around_its_first_entry(cluster: KilledCluster, moment: str, tmp_path: Path) -> None:
    leader = cluster.middle
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leader, "argv", [leader.argv[0], "-P", "-c", DYING_LEADER, *leader.argv[3:]])
        patch.setitem(leader.environ, "DIE_WHEN", moment)
        leader.start()
    cluster.behind.start()
    assert leader.wait(WAIT_S) == -9, leader.tail()
    cluster.behind.kill()
    start_all(cluster.nodes)
    assert not cluster.verify_tasks(*cluster.nodes)
    cluster.verify_replicas(tmp_path)
