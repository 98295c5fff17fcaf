import pytest

from tq.sim.network import KERNEL_BYTES, Arrival, SegmentKind, SimConnection, SimNetwork
from tq.sim.random import SeededRandom


@pytest.fixture
def network() -> SimNetwork:
    streams = SimNetwork(SeededRandom(1))
    streams.powered |= {"a", "b"}
    streams.listening |= {"a", "b"}
    return streams


def connected(streams: SimNetwork) -> SimConnection:
    connection = streams.connect(0, "a", "b")
    assert [arrival.kind for arrival in streams.take_due(10)] == [SegmentKind.SYN]
    assert [arrival.kind for arrival in streams.take_due(20)] == [SegmentKind.SYN_ACK]
    return connection


def segments(arrivals: list[Arrival]) -> list[tuple[str, SegmentKind, bytes]]:
    return [(arrival.to, arrival.kind, arrival.data) for arrival in arrivals]


def test_data_arrives_in_order_despite_delays(network):
    connection = connected(network)
    network.delay_ms = (1, 50)
    for number in range(20):
        network.send(20, connection, "a", b"%d" % number)
    assert network.next_due_ms() is not None
    assert [arrival.data for arrival in network.take_due(100)] == [b"%d" % number for number in range(20)]


def test_cut_is_one_way_and_delays_data(network):
    connection = connected(network)
    network.cut("a", "b")
    network.send(20, connection, "a", b"there")
    network.send(20, connection, "b", b"back")
    assert segments(network.take_due(1_000)) == [("a", SegmentKind.DATA, b"back")]
    assert network.next_due_ms() is None
    network.heal()
    assert segments(network.take_due(1_000)) == [("b", SegmentKind.DATA, b"there")]


def test_connect_without_listener_is_refused(network):
    network.listening.discard("b")
    network.connect(0, "a", "b")
    assert network.take_due(10) == []
    assert segments(network.take_due(20)) == [("a", SegmentKind.RST, b"")]


def test_host_without_power_does_not_respond(network):
    network.powered.discard("b")
    network.connect(0, "a", "b")
    assert network.take_due(10) == network.take_due(100) == []


def test_data_sent_before_close_arrives(network):
    connection = connected(network)
    network.send(20, connection, "a", b"last")
    network.close(20, connection, "a")
    assert segments(network.take_due(30)) == [("b", SegmentKind.DATA, b"last"), ("b", SegmentKind.FIN, b"")]
    network.send(30, connection, "b", b"to nobody")
    assert network.take_due(40) == []
    assert segments(network.take_due(50)) == [("b", SegmentKind.RST, b"")]
    network.close(50, connection, "b")
    assert network.take_due(60) == []
    assert network.connections() == []


@pytest.mark.parametrize("seed", range(10))
def test_crash_closes_connection_but_power_loss_is_silent_until_reboot(seed):
    for dies in (True, False):
        streams = SimNetwork(SeededRandom(seed))
        streams.powered |= {"a", "b"}
        streams.listening |= {"a", "b"}
        connection = connected(streams)
        for number in range(5):
            streams.send(20, connection, "a", b"%d" % number)
        if dies:
            streams.died(20, "a")
        else:
            streams.lost_power("a")
        arrived = segments(streams.take_due(40))
        data = [item[2] for item in arrived if item[1] is SegmentKind.DATA]
        assert data == [b"%d" % number for number in range(len(data))]
        assert any(item[1] in (SegmentKind.FIN, SegmentKind.RST) for item in arrived) == dies
        if not dies:
            streams.send(50, connection, "b", b"are you there")
            assert streams.take_due(60) == streams.take_due(70) == []
            streams.powered.add("a")
            streams.send(80, connection, "b", b"and now")
            assert streams.take_due(90) == []
            assert segments(streams.take_due(100)) == [("b", SegmentKind.RST, b"")]


def test_reset_reaches_both_ends(network):
    connection = connected(network)
    network.send(20, connection, "a", b"x")
    network.reset(20, connection)
    received = segments(network.take_due(40))
    assert {item[0] for item in received if item[1] is SegmentKind.RST} == {"a", "b"}


def test_send_buffer_is_limited(network):
    connection = connected(network)
    assert network.send_capacity(connection, "a") == KERNEL_BYTES
    network.send(20, connection, "a", bytes(1_000))
    network.take_due(40)
    assert network.send_capacity(connection, "a") == KERNEL_BYTES - 1_000
    connection.unread["b"] -= 1_000  # The receiver reads.
    assert network.send_capacity(connection, "a") == KERNEL_BYTES
    network.send(20, connection, "a", bytes(1_000))
    network.lose(connection)
    assert network.send_capacity(connection, "a") == KERNEL_BYTES
