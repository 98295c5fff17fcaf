"""Tests for the descriptor budget and for evicting connections."""

import resource

import pytest

from tests.unit.broker.rig import BrokerRig
from tq import limits
from tq.broker.server import connection_limits
from tq.broker.server.connection_limits import (
    EVICTION_GRACE_S,
    HEALTH_CONNECTIONS_MAX,
    ConnectionBudget,
    ConnectionLimits,
    compute_budget,
)
from tq.errors import Backpressure, ConfigError
from tq.protocol import messages as m


@pytest.mark.parametrize(("others", "peers"), [(0, 0), (2, limits.PEER_UNAUTHENTICATED_MAX + 6)])
def test_files_take_precedence_over_connections(others, peers):
    assert compute_budget(100_000, 10_000, others) == ConnectionBudget(
        10_000, limits.HANDSHAKES_MAX, HEALTH_CONNECTIONS_MAX
    )
    for descriptors, retained in ((128, 48), (1_024, 256), (5_000, 256)):
        actual = compute_budget(descriptors, 10_000, others)
        assert (
            actual.clients + actual.handshakes + actual.health + max(retained, connection_limits.FILES_MAX + peers)
            == descriptors
        )


@pytest.mark.parametrize(("descriptors", "others"), [(50, 0), (115, 2)])
def test_too_low_open_file_limit_is_rejected(descriptors, others):
    with pytest.raises(ConfigError, match=f"limit is {descriptors},.*ulimit -n"):
        compute_budget(descriptors, 10_000, others)


def test_soft_limit_is_raised_to_the_hard_limit(monkeypatch):
    reported = []
    monkeypatch.setattr(resource, "getrlimit", lambda _which: (1_024, 4_096))
    monkeypatch.setattr(resource, "setrlimit", lambda _which, both: reported.append(both))
    connection_limits.raise_open_file_limit()
    assert reported == [(4_096, 4_096)]


def test_oldest_unfinished_handshake_is_evicted():
    rig = BrokerRig()
    here = ConnectionLimits(1, handshakes_max=2)
    first, second, third, fourth = (rig.connect().connection for _ in range(4))
    here.add(first)
    here.add(second)
    here.admit(first, 0)  # After HELLO, it no longer counts as a handshake.
    here.add(third)
    assert not any(one.is_closed for one in (first, second, third))
    here.add(fourth)
    assert [one.is_closed for one in (first, second, third, fourth)] == [False, True, False, False]


def test_client_that_closed_before_the_hello_reply_is_not_admitted():
    """It disconnected while its key was being checked with the leader."""
    here = ConnectionLimits(1)
    connection = BrokerRig().connect().connection
    connection.admit = lambda: here.admit(connection, 0)
    here.add(connection)
    here.remove(connection)
    connection.close()
    connection.accept_hello(m.HelloReply(1, 1, [], {}, 0, bytes(16), "n1", None, "tq", 0))


def test_oldest_idle_connection_is_evicted():
    rig = BrokerRig()
    here = ConnectionLimits(3)
    peers = [rig.connect() for _ in range(5)]
    first, second, third, fourth, fifth = (peer.connection for peer in peers)
    for peer in peers:
        here.add(peer.connection)
    for at, connection in enumerate((first, second, third)):
        here.admit(connection, at / 10)
    peers[0].call(m.Workers)
    peers[1].call(m.Ping)  # A PING does not count as a request.
    rig.settle()
    with pytest.raises(Backpressure, match="connection limit"):
        here.admit(fourth, EVICTION_GRACE_S)  # All connections are too new to evict.
    here.admit(fourth, EVICTION_GRACE_S + 0.1)
    rig.settle()
    assert [peer.is_closed for peer in peers] == [False, True, False, False, False]
    assert any(isinstance(push, m.GoAway) for push in peers[1].pushes)
    here.admit(fifth, EVICTION_GRACE_S + 0.3)
    assert third.is_closed
    for connection in (first, fourth, fifth, fifth):
        here.remove(connection)
    assert not any([here._admitted, here._idle_since_s, here._handshaking, here._counts_by_host])


def test_connections_per_address_can_be_limited():
    rig = BrokerRig()
    here = ConnectionLimits(100, address_max=2)
    local_connections = [rig.connect().connection for _ in range(4)]
    remote_connection = rig.connect().connection
    remote_connection.origin = "192.0.2.1:5"
    for connection in (*local_connections, remote_connection):
        connection.origin = connection.origin if connection is remote_connection else f"192.0.2.9:{id(connection)}"
        here.add(connection)
    here.admit(remote_connection, 0)
    with pytest.raises(Backpressure, match="at most 2 connections from one address"):
        here.admit(local_connections[0], 0)
    assert here.is_flooded_by("192.0.2.9:1")
    assert not here.is_flooded_by("192.0.2.1:1")
    here.remove(local_connections[0])
    here.remove(local_connections[1])
    here.admit(local_connections[2], 0)
    assert not here.is_flooded_by("192.0.2.9:1")
