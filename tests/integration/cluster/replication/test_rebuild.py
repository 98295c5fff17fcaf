"""`tq cluster rebuild` restores a node that lost its data directory, under the same name."""

import shutil

from tests.integration.cluster.processes import Broker, Sandbox, eventually, start_all, tq
from tests.integration.cluster.replication.loaded_cluster import SETTINGS, Load, config_of
from tq import Client, TaskSpec
from tq.broker.server.addresses import UNIX_SOCKET_NAME


def rebuild(node: Broker) -> str:
    completed = tq("cluster", "rebuild", "--config", str(config_of(node)), "--yes")
    assert completed.returncode == 0, completed.stderr
    return completed.stderr


def test_node_is_rebuilt_under_load_and_rejoins_the_quorum(sandbox: Sandbox) -> None:
    nodes = sandbox.brokers(3, SETTINGS)
    start_all(nodes)
    lost = next(node for node in nodes if not node.is_leader())
    others = [node for node in nodes if node is not lost]
    load = Load([node.address for node in others])
    try:
        old = lost.data.with_name("old")
        lost.kill()
        shutil.copytree(lost.data, old, ignore=shutil.ignore_patterns(UNIX_SOCKET_NAME))  # A socket cannot be copied.
        (lost.data / "raft" / "term-a").unlink()
        output = rebuild(lost)
        assert "lost-1" in output
        assert (lost.data / "lost-1" / "raft" / "term-b").exists()
        lost.start_ready()
        with Client([node.address for node in others]) as client:
            eventually("the rebuilt node is a voter again", lambda: client.cluster_status()["may_lose"] == 1, lost)
    finally:
        accepted = load.stop()
    killed = next(node for node in nodes if node.is_leader())
    killed.kill()
    survivors = [node for node in nodes if node is not killed]
    with Client([node.address for node in survivors]) as client:
        assert client.submit("echo", b"x").outcome == "created", "the rebuilt node must be part of the quorum"
        client.list(limit=1, linearizable=True)
        assert len(accepted) > 10
        for id in accepted:
            assert client.get(id).state == "pending"
    lost.kill()
    shutil.rmtree(lost.data)
    old.rename(lost.data)
    lost.start()  # Start the node on the directory from before the rebuild.
    eventually(
        "the node logs why it was rejected", lambda: "rebuilt on another data directory" in lost.log.read_text(), lost
    )


def test_node_that_lost_only_its_log_does_not_start(sandbox: Sandbox) -> None:
    """Only n1 and n2 have the tasks. n2 loses all but its identity, and must not form a quorum with n3."""
    nodes = n1, n2, n3 = sandbox.brokers(3, SETTINGS)
    start_all(nodes)
    with Client([n1.address, n2.address]) as client:
        n3.kill()
        accepted = {task.id for task in client.submit_many([TaskSpec("echo")] * 20)}
        n1.kill()
        n2.kill()
    for directory in ("raft", "store"):
        shutil.rmtree(n2.data / directory)
    n3.start()
    n2.start()
    assert n2.wait(30) == 1
    assert "missing or empty" in n2.tail()
    n1.start()
    eventually("two of three have a leader", lambda: n1.is_leader() or n3.is_leader(), n1)
    rebuild(n2)
    n1.kill()
    n2.start_ready()
    with Client([n2.address, n3.address]) as client:
        assert {task.id for task in client.list_all()} == accepted
