"""Tests for the pace of a follower's FORWARDED notices."""

from types import SimpleNamespace

from tests.unit.broker.core.plain_requester import Plain
from tq.broker.cluster.forwarding_notices import FIRST_DELAY_MS, NOTICES_PER_S, REPEAT_MS_MIN, ForwardingNotices
from tq.broker.core.deadlines import Deadlines
from tq.broker.core.routing import LeaderState
from tq.protocol import messages as m
from tq.sim.clock import VirtualClock


class Rig:
    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.deadlines = Deadlines(self.clock)
        self.router = SimpleNamespace(is_serving=False, leader_state=LeaderState.REMOTE, leader_address="n1:1")
        self.notices = ForwardingNotices(self.router, self.deadlines, lambda: 7)

    def connect(self, *, accepts_notices: bool = True, is_forwarded: bool = True) -> Plain:
        client = Plain()
        if accepts_notices:
            self.notices.add_client(client)
        if is_forwarded:
            self.notices.on_relay_opened(client)
        return client

    def advance_ms(self, by_ms: int) -> None:
        for _ in range(by_ms // 50):
            self.clock.advance_ms(50)
            self.deadlines.run_due()


def test_only_forwarded_clients_that_accept_notices_get_one() -> None:
    rig = Rig()
    clients = [rig.connect(), rig.connect(accepts_notices=False), rig.connect(is_forwarded=False)]
    rig.advance_ms(FIRST_DELAY_MS)
    assert [client.received for client in clients] == [[m.Forwarded("n1:1", 7)], [], []]


def test_large_fleet_is_notified_gradually_and_in_order() -> None:
    rig = Rig()
    clients = [rig.connect() for _ in range(3_000)]
    for seconds in range(1, 4):
        rig.advance_ms(1_000)
        count = seconds * NOTICES_PER_S
        assert [len(client.received) for client in clients] == [1] * count + [0] * (3_000 - count)


def test_closed_connections_do_not_delay_others() -> None:
    rig = Rig()
    for _ in range(3_000):
        rig.connect().on_close[rig.notices]()
    client = rig.connect()
    rig.advance_ms(FIRST_DELAY_MS)
    assert len(client.received) == 1


def test_notices_are_repeated_at_doubling_intervals_until_the_next_leader() -> None:
    rig = Rig()
    client = rig.connect()
    rig.advance_ms(FIRST_DELAY_MS + 7 * REPEAT_MS_MIN)
    assert len(client.received) == 4
    rig.notices.on_relay_opened(client)
    rig.advance_ms(1_000)
    assert len(client.received) == 5


def test_node_that_became_the_leader_sends_nothing() -> None:
    rig = Rig()
    client = rig.connect()
    rig.router.is_serving, rig.router.leader_state = True, LeaderState.SERVING
    rig.advance_ms(FIRST_DELAY_MS)
    assert (client.received, rig.deadlines.wait_ms()) == ([], None)
