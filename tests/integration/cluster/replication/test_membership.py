"""Membership changes in a running cluster, with `tq cluster add` and `tq cluster remove`."""

import os
import shutil
import uuid

import pytest

from tests.integration.cluster.processes import EAGER, Broker, Sandbox, eventually, start_all
from tests.integration.cluster.replication.loaded_cluster import SETTINGS, Load
from tests.integration.cluster.replication.membership_commands import add, nodes_of, run_cluster_command, status
from tests.system.hosts.network import skip_reason
from tq import Client
from tq.broker.server.addresses import UNIX_SOCKET_NAME


def voters(node: Broker) -> list[str]:
    return [row["id"] for row in status(node)["nodes"] if not row["joining"]]


@pytest.mark.skipif(
    skip_reason() is None and "TQ_LONG" not in os.environ, reason="the tests in network namespaces cover this"
)
@pytest.mark.timeout(600)
def test_cluster_grows_to_five_and_shrinks_to_three_under_load(sandbox: Sandbox) -> None:
    nodes = sandbox.brokers(3, SETTINGS)
    new = nodes_of(sandbox, ["n4", "n5"], nodes)
    start_all(nodes)
    load = Load([node.address for node in [*nodes, *new]])
    try:
        assert "n4 and n5 are voters. The cluster tolerates 2" in add(new, nodes[0])
        eventually("all five nodes are reachable", lambda: status(nodes[2])["may_lose"] == 2, nodes[2])
        assert "n1 and n2 are no longer members: stop their brokers" in run_cluster_command("remove", nodes[:2], new[0])
        for removed in nodes[:2]:
            removed.stop()
    finally:
        accepted = load.stop()
    assert voters(new[1]) == ["n3", "n4", "n5"]
    assert "n1 is a non-voting follower, on standby" in add(nodes[:1], nodes[2])
    assert (nodes[0].data / "lost-1" / "store").is_dir()
    nodes[2].kill()
    with Client([node.address for node in new]) as client:
        assert client.submit("echo", b"x").outcome == "created", "the new nodes must form a quorum"
        client.list(limit=1, linearizable=True)
        assert len(accepted) > 10
        assert {client.get(id).state for id in accepted} == {"pending"}


@pytest.mark.timeout(600)
def test_client_and_worker_survive_the_replacement_of_all_configured_nodes(sandbox: Sandbox) -> None:
    nodes = sandbox.brokers(3, SETTINGS)
    new = nodes_of(sandbox, ["n4", "n5", "n6"], nodes)
    start_all(nodes)
    worker = sandbox.worker(",".join(node.address for node in nodes), "tq.samples")
    worker.start()
    with Client([node.address for node in nodes]) as client:
        assert client.wait(client.submit("echo", b"first").id, 30).result == b"first"
        add(new[:2], nodes[0])  # If all three were added together, any of them could become the standby.
        assert "n6 is a non-voting follower, on standby" in add(new[2:], nodes[0])
        for removed in nodes:
            run_cluster_command("remove", [removed], new[0])
            removed.kill()
            assert client.wait(client.submit("echo", removed.name.encode()).id, 30).result == removed.name.encode()
    assert voters(new[0]) == ["n4", "n5", "n6"]
    assert worker.alive
    nodes[0].start()  # The node's configuration lists none of the remaining members.
    eventually("the node learns that it was removed", (nodes[0].data / "lost-1").is_dir, nodes[0])


@pytest.mark.timeout(600)
def test_single_node_grows_to_three_with_one_restart(sandbox: Sandbox) -> None:
    single = sandbox.broker({"node": {"id": "n1"}, **SETTINGS}, "n1")
    single.start_ready()
    with Client(single.address) as client:
        ids = [client.submit("echo", b"%d" % number, queue="old").id for number in range(50)]
    single.stop()
    copy = shutil.copytree(single.data, sandbox.folder / "copy", ignore=shutil.ignore_patterns(UNIX_SOCKET_NAME))
    (sandbox.folder / "secret").write_text(uuid.uuid4().hex + uuid.uuid4().hex)
    (sandbox.folder / "secret").chmod(0o600)
    new = nodes_of(sandbox, ["n2", "n3"], [single])
    peers = [{"id": node.name, "peer": node.peer_address, "client": node.address} for node in [single, *new]]
    cluster = {"secret_file": str(sandbox.folder / "secret"), "peers": peers, **SETTINGS["cluster"]}
    ports = tuple(
        int(address.rpartition(":")[2]) for address in (single.address, single.peer_address, single.metrics_address)
    )
    first = Broker(sandbox.folder, {**SETTINGS, "cluster": cluster}, "n1", ports)
    first.argv = [*EAGER, *first.argv[len(EAGER) :]]
    sandbox.processes.append(first)
    first.start_ready()
    worker = sandbox.worker(first.address, "tq.samples")
    worker.start()
    with Client(first.address) as early:
        assert early.wait(early.submit("echo", b"x").id, 30).result == b"x"
        assert "n2 and n3 are voters. The cluster tolerates 1" in add(new, first)
        assert early.wait(early.submit("echo", b"y").id, 30).result == b"y"
        worker.pause()  # The worker must find the stale node before it finds the cluster.
        first.kill()
        with Client([node.address for node in new]) as client:
            assert client.submit("echo", b"x", queue="old").outcome == "created"
            assert {client.get(id).state for id in ids} == {"pending"}
        shutil.rmtree(first.data)
        shutil.copytree(copy, first.data)
        first.start()
        assert first.wait(60) != 0, "a copy from before the growth must not start"
        assert "older copy of its data directory" in first.tail()

        shutil.rmtree(first.data)
        shutil.copytree(copy, first.data)
        # With its old configuration, the node contacts no peers.
        stale_node = Broker(sandbox.folder, SETTINGS, "n1", ports)
        sandbox.processes.append(stale_node)
        stale_node.start_ready()
        worker.resume()
        id = early.submit("echo", b"z").id
        with Client([node.address for node in new]) as client, Client(stale_node.address) as stale_client:
            assert client.wait(id, 60).result == b"z", "existing clients must not switch to the stale node"
            assert stale_client.workers() == []
