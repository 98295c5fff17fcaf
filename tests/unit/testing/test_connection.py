"""The client end of a simulated connection, and ``ReconnectingConnection``."""

from typing import Any

import pytest

from tq.protocol import messages as m
from tq.protocol.addresses import AddressRotation, parse
from tq.protocol.peer import HELLO_REPLY_TIMEOUT_MS
from tq.testing import Cluster, cluster
from tq.testing.connection import ConnectFailed, ReconnectingConnection


class Owner:
    """An actor that owns a ``ReconnectingConnection`` and records its callbacks."""

    def __init__(self, nodes: Cluster, endpoint: str = "owner") -> None:
        self.world = nodes._runtime
        self.notifications: list[Any] = []
        self.line = ReconnectingConnection(
            self.world,
            endpoint,
            "a test",
            AddressRotation(parse(self.world.addresses)),
            self.world.random.fork(),
            lambda hello: self.notifications.append(f"hello of {hello.node}"),
            self.notifications.append,
            lambda: self.notifications.append("lost"),
        )
        self.world.actors.append(self)
        self.sessions: dict[bytes, int] = {}

    def pump(self) -> bool:
        return self.line.pump()

    def due_ms(self) -> int | None:
        return self.line.due_ms()


def test_connection_handshakes_and_exchanges_messages() -> None:
    with cluster(3) as nodes:
        owner = Owner(nodes)
        nodes.advance(1)
        assert owner.notifications == ["hello of n1"]
        owner.line.send([m.Ping(1)])
        nodes.advance(1)
        assert [type(message) for message in owner.notifications[1:]] == [m.PingReply]


def test_connection_fails_over_to_the_next_node() -> None:
    with cluster(3) as nodes:
        owner = Owner(nodes)
        nodes.advance(1)
        nodes.kill("n1")
        nodes.advance(1)
        assert owner.notifications == ["hello of n1", "lost", "hello of n2"]
        assert owner.line.due_ms() is None


def test_bytes_held_by_a_partition_arrive_after_healing() -> None:
    with cluster(3) as nodes:
        owner = Owner(nodes)
        nodes.advance(1)
        nodes._runtime.partitions = [{"owner"}, set(nodes.nodes)]
        owner.line.send([m.Ping(1)])
        nodes.advance(60)
        assert owner.notifications == ["hello of n1"], "nobody told it that the connection is of no use"
        held = [connection for connection in nodes._runtime.hosts["n1"].clients if connection.socket.to_broker]
        assert len(held) == 1, "the broker has not seen it either"
        nodes.heal()
        nodes.advance(1)
        assert [type(message) for message in owner.notifications[1:]] == [m.PingReply]


def test_unanswered_handshake_times_out() -> None:
    with cluster(3) as nodes:
        runtime = nodes._runtime
        owner = Owner(nodes)
        owner.line.pump()  # HELLO is now in flight.
        runtime.partitions = [{"owner"}, set(nodes.nodes)]
        nodes.advance(HELLO_REPLY_TIMEOUT_MS / 1000 + 2)
        assert owner.notifications == []
        runtime.partitions = []
        nodes.advance(3)
        assert len(owner.notifications) == 1


def test_connect_fails_for_dead_or_partitioned_nodes() -> None:
    with cluster(3) as nodes:
        runtime = nodes._runtime
        with pytest.raises(ConnectFailed, match="connection refused"):
            runtime.connect("owner", ("127.0.0.1", 1))
        nodes.kill("n2")
        with pytest.raises(ConnectFailed, match="connection refused"):
            runtime.connect("owner", ("127.0.0.1", 9002))
        runtime.partitions = [{"owner"}, {"n1"}]
        with pytest.raises(ConnectFailed, match="partition"):
            runtime.connect("owner", ("127.0.0.1", 9001))
        runtime.partitions = []


def test_aborted_connection_is_closed_at_the_broker() -> None:
    with cluster(1) as nodes:
        owner = Owner(nodes)
        nodes.advance(1)
        before = nodes.client.stats()["connections"]
        owner.line.abort()
        nodes.advance(1)
        assert nodes.client.stats()["connections"] == before, "it dialed again, and the old one is gone"
        assert owner.notifications == ["hello of n1", "lost", "hello of n1"]
