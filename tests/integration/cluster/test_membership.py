"""Nodes come and go while a cluster works: `tq cluster add` and `tq cluster remove`."""

from __future__ import annotations

import os
import shutil
import uuid
from collections.abc import Sequence
from typing import Any

import pytest

from tests.integration.cluster.processes import EAGER, Broker, Sandbox, eventually, start_all, tq
from tests.integration.cluster.test_rebuild import SETTINGS, Load
from tests.system.hosts.network import why_not
from tq import Client
from tq.broker.server.addresses import UNIX_SOCKET_NAME


def nodes_of(ground: Sandbox, names: Sequence[str], others: Sequence[Broker]) -> list[Broker]:
    """New nodes with the secret of the cluster, and a list of all. Who is started from now on gives votes soon."""
    secret = ground.folder / "secret"
    found = [Broker(ground.folder, {}, name) for name in names]
    peers = [{"id": node.name, "peer": node.peer_address, "client": node.address} for node in [*others, *found]]
    cluster = {"secret_file": str(secret), "peers": peers, **SETTINGS["cluster"]}
    nodes = []
    for node in found:
        ports = tuple(int(at.rpartition(":")[2]) for at in (node.address, node.peer_address, node.metrics_address))
        nodes.append(Broker(ground.folder, {**SETTINGS, "cluster": cluster}, node.name, ports))
    ground.processes += nodes
    for node in [*others, *nodes]:
        node.argv[: len(EAGER)] = EAGER
    return nodes


def run(what: str, nodes: Sequence[Broker], at: Broker) -> str:
    done = tq("cluster", what, *(node.name for node in nodes), "--yes", "--brokers", at.address)
    assert done.returncode == 0, done.stderr
    return done.stderr


def status(node: Broker) -> dict[str, Any]:
    with Client(node.address) as client:
        return client.cluster_status()


def add(nodes: Sequence[Broker], at: Broker) -> str:
    for node in nodes:
        node.start()

    def wait() -> bool:
        return len([new for node in status(at)["nodes"] for new in node["newcomers"] or ()]) == len(nodes)

    eventually("all wait to be added", wait, nodes[0])
    return run("add", nodes, nodes[0])  # any node takes it, also one that waits


def voters(node: Broker) -> list[str]:
    return [found["id"] for found in status(node)["nodes"] if not found["joining"]]


@pytest.mark.skipif(why_not() is None and "TQ_LONG" not in os.environ, reason="the same as on hosts of their own")
@pytest.mark.timeout(600)
def test_three_become_five_and_three_others_under_load(ground: Sandbox) -> None:
    nodes = ground.brokers(3, SETTINGS)
    new = nodes_of(ground, ["n4", "n5"], nodes)
    start_all(nodes)
    load = Load([node.address for node in [*nodes, *new]])
    try:
        assert "n4 and n5 are voters. The cluster tolerates 2" in add(new, nodes[0])
        eventually("all are there", lambda: status(nodes[2])["may_lose"] == 2, nodes[2])
        assert "n1 and n2 are no longer members: stop their brokers" in run("remove", nodes[:2], new[0])
        for gone in nodes[:2]:
            gone.stop()
    finally:
        accepted = load.stop()
    assert voters(new[1]) == ["n3", "n4", "n5"]
    assert "n1 is a non-voting follower, on standby" in add(nodes[:1], nodes[2])
    assert (nodes[0].data / "lost-1" / "store").is_dir()
    nodes[2].kill()
    with Client([node.address for node in new]) as client:
        assert client.submit("echo", b"x").outcome == "created", "the new ones are a majority"
        client.list(limit=1, linearizable=True)
        assert len(accepted) > 10
        assert {client.get(id).state for id in accepted} == {"pending"}


@pytest.mark.timeout(600)
def test_a_client_and_a_worker_outlive_all_nodes_that_they_were_given(ground: Sandbox) -> None:
    nodes = ground.brokers(3, SETTINGS)
    new = nodes_of(ground, ["n4", "n5", "n6"], nodes)
    start_all(nodes)
    worker = ground.worker(",".join(node.address for node in nodes), "tq.samples")
    worker.start()
    with Client([node.address for node in nodes]) as client:
        assert client.wait(client.submit("echo", b"first").id, 30).result == b"first"
        add(new[:2], nodes[0])  # of three that come at once, any may be the spare
        assert "n6 is a non-voting follower, on standby" in add(new[2:], nodes[0])
        for gone in nodes:
            run("remove", [gone], new[0])
            gone.kill()
            assert client.wait(client.submit("echo", gone.name.encode()).id, 30).result == gone.name.encode()
    assert voters(new[0]) == ["n4", "n5", "n6"]
    assert worker.alive
    nodes[0].start()  # its file names none of those that are left
    eventually("it hears that it was removed", (nodes[0].data / "lost-1").is_dir, nodes[0])


@pytest.mark.timeout(600)
def test_one_becomes_three_after_one_restart(ground: Sandbox) -> None:
    alone = ground.broker({"node": {"id": "n1"}, **SETTINGS}, "n1")
    alone.start_ready()
    with Client(alone.address) as client:
        ids = [client.submit("echo", b"%d" % number, queue="old").id for number in range(50)]
    alone.stop()
    copy = shutil.copytree(alone.data, ground.folder / "copy", ignore=shutil.ignore_patterns(UNIX_SOCKET_NAME))
    (ground.folder / "secret").write_text(uuid.uuid4().hex + uuid.uuid4().hex)
    (ground.folder / "secret").chmod(0o600)
    new = nodes_of(ground, ["n2", "n3"], [alone])
    peers = [{"id": node.name, "peer": node.peer_address, "client": node.address} for node in [alone, *new]]
    cluster = {"secret_file": str(ground.folder / "secret"), "peers": peers, **SETTINGS["cluster"]}
    ports = tuple(int(at.rpartition(":")[2]) for at in (alone.address, alone.peer_address, alone.metrics_address))
    first = Broker(ground.folder, {**SETTINGS, "cluster": cluster}, "n1", ports)
    first.argv = [*EAGER, *first.argv[len(EAGER) :]]
    ground.processes.append(first)
    first.start_ready()
    worker = ground.worker(first.address, "tq.samples")
    worker.start()
    with Client(first.address) as early:
        assert early.wait(early.submit("echo", b"x").id, 30).result == b"x"
        assert "n2 and n3 are voters. The cluster tolerates 1" in add(new, first)
        assert early.wait(early.submit("echo", b"y").id, 30).result == b"y"
        worker.pause()  # so that it finds the image before the others
        first.kill()
        with Client([node.address for node in new]) as client:
            assert client.submit("echo", b"x", queue="old").outcome == "created"
            assert {client.get(id).state for id in ids} == {"pending"}
        shutil.rmtree(first.data)
        shutil.copytree(copy, first.data)
        first.start()
        assert first.wait(60) != 0, "a copy from before the growth leads beside the others"
        assert "older copy of its data directory" in first.tail()

        shutil.rmtree(first.data)
        shutil.copytree(copy, first.data)
        image = Broker(ground.folder, SETTINGS, "n1", ports)  # with its configuration, it hears nobody
        ground.processes.append(image)
        image.start_ready()
        worker.resume()
        id = early.submit("echo", b"z").id
        with Client([node.address for node in new]) as client, Client(image.address) as stranger:
            assert client.wait(id, 60).result == b"z", "who has seen the cluster stays with it"
            assert stranger.workers() == []
