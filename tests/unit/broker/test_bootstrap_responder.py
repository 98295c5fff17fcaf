"""Tests for the responses of a node that has no cluster yet, on real sockets."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import attrs
import pytest
import trio

from tests.unit.broker.rig import task
from tests.unit.broker.server.listener import Client, free_port, open_listener
from tq import config
from tq.auth import api_keys
from tq.broker.bootstrap_responder import BootstrapResponder, ClusterWait
from tq.broker.server import listen
from tq.errors import Backpressure, BrokerUnavailable
from tq.protocol import messages as m
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom

PEERS = tuple(config.PeerEntry(f"n{n}", f"127.0.0.1:{n}", f"127.0.0.1:{n}0") for n in (1, 2, 3))
CONFIG = config.Config(
    node=config.NodeSection(id="n1"),
    cluster=config.ClusterSection(name="trio", peers=PEERS, secret_file="s"),
    limits=config.LimitsSection(connections_max=2),
)


class Node:
    def __init__(self) -> None:
        self.waits_for = ["n2", "n3"]
        self.peer_states: dict[str, dict[str, Any]] = {
            "n2": {"reachable": False, "reason": "Connection refused", "refused": None},
            "n3": {"reachable": True, "reason": None, "refused": None},
        }
        self.clock = VirtualClock()
        wait = ClusterWait(lambda: self.waits_for, lambda: self.peer_states)
        self.waiting = BootstrapResponder(CONFIG, self.clock, wait)
        self.port = free_port()
        self.streams: list[trio.SocketStream] = []

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        with open_listener(self.port) as listener:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(listen.accept_clients, self.waiting, [listener], nursery)
                with trio.fail_after(30):
                    yield
                for stream in self.streams:
                    stream.socket.close()
                nursery.cancel_scope.cancel()

    async def connect(self, *, hello: bool = True) -> Client:
        client = Client(await trio.open_tcp_stream("127.0.0.1", self.port))
        self.streams.append(client.stream)
        if hello:
            await client.call(m.Hello, 1, 1, "test")
        return client


async def test_status_lists_the_awaited_nodes_with_reasons():
    node = Node()
    node.clock.advance_ms(1_500)
    async with node.running():
        client = await node.connect()
        status = (await client.call(m.ClusterStatus)).status
        assert (await client.call(m.Ping)).index == 0
    waits = (
        "n1 is waiting for n2 (Connection refused), n3 (it has not confirmed yet that it belongs to the "
        "cluster) to form the cluster"
    )
    assert status["cluster"] == {
        "id": None,
        "name": "trio",
        "leader": None,
        "term": None,
        "answered_by": "n1",
        "waits": waits,
    }
    assert status["may_lose"] == 0
    me, *others = status["nodes"]
    assert (me["id"], me["role"], me["serving"], me["uptime_ms"], me["waits"]) == ("n1", "waiting", False, 1_500, waits)
    assert [(other["id"], other["reachable"], other["reason"]) for other in others] == [
        ("n2", False, "Connection refused"),
        ("n3", False, "this node does not belong to a cluster yet"),
    ]


async def test_peer_rejection_is_shown_as_the_reason():
    node = Node()
    node.peer_states["n2"] = {"reachable": False, "reason": "closed", "refused": "n2 has another data directory"}
    async with node.running():
        client = await node.connect()
        assert "n2 (n2 has another data directory)" in (await client.call(m.ClusterStatus)).status["cluster"]["waits"]


async def test_other_requests_are_rejected_with_goaway():
    """A client that knows other nodes moves on, and one that does not retries."""
    node = Node()
    async with node.running():
        client = await node.connect()
        with pytest.raises(BrokerUnavailable, match=r"waiting for n2") as caught:
            await client.call(m.SubmitTask, [task(1)], False)
        assert caught.value.retryable
        while -1 not in client.answers:  # Pushed messages have no rid.
            await client.receive()
        assert isinstance(client.answers[-1], m.GoAway)


async def test_connection_limit_matches_the_broker():
    node = Node()
    async with node.running():
        assert [await node.connect(), await node.connect()]
        with pytest.raises(Backpressure):
            await node.connect()


async def test_clients_are_disconnected_when_a_broker_takes_over():
    node = Node()
    async with node.running():
        client = await node.connect()
        node.waiting.close()
        while await client.receive():
            pass
        assert isinstance(client.answers[-1], m.GoAway)
        assert not node.waiting.connections


async def test_only_the_admin_file_key_is_accepted() -> None:
    node, key = Node(), api_keys.new(SeededRandom(1))
    node.waiting = BootstrapResponder(
        CONFIG, node.clock, ClusterWait(lambda: ["n2"], lambda: node.peer_states), lambda: (key,)
    )
    async with node.running():
        client = await node.connect(hello=False)
        await client.call(m.Hello, 1, 1, "admin", [], ["key", key.text])
        assert (await client.call(m.ClusterStatus)).status["cluster"]["waits"]
        other = await node.connect(hello=False)
        with pytest.raises(BrokerUnavailable, match="waiting for n2"):
            await other.call(m.Hello, 1, 1, "ci", [], ["key", api_keys.new(SeededRandom(2)).text])


async def test_exempt_local_client_is_asked_to_wait() -> None:
    node = Node()
    config = attrs.evolve(CONFIG, auth=attrs.evolve(CONFIG.auth, required="elsewhere"))
    node.waiting = BootstrapResponder(config, node.clock, ClusterWait(lambda: ["n2"], lambda: node.peer_states))
    async with node.running():
        with pytest.raises(BrokerUnavailable, match="waiting for n2"):
            await (await node.connect()).call(m.Queues)


async def test_new_node_explains_how_to_add_it_and_redirects_clients():
    node = Node()
    leader: str | None = "127.0.0.1:7001"
    wait = ClusterWait(list, lambda: node.peer_states, is_joining=lambda: True, leader_address=lambda: leader)
    node.waiting = BootstrapResponder(CONFIG, node.clock, wait)
    async with node.running():
        client = await node.connect()
        with pytest.raises(BrokerUnavailable, match="`tq cluster add n1`"):
            await client.call(m.ChangeCluster, "plan", {})
        while -1 not in client.answers:  # Pushed messages have no rid.
            await client.receive()
        assert client.answers[-1].leader == leader
    leader = None
    assert "1, 3, 5 or 7 nodes in cluster.peers" in node.waiting.describe_wait()
    node.peer_states["n3"]["reachable"] = False
    assert "nodes: n2 (Connection refused)" in node.waiting.describe_wait()
