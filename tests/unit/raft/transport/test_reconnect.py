"""At once after a good connection, or when the peer calls; else less and less often."""

from __future__ import annotations

from tq import limits
from tq.raft.transport.reconnect import STABLE_CONNECTION_MS, STALLED_ATTEMPT_MS, ReconnectBackoff
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom

MIN_MS, MAX_MS = limits.PEER_RECONNECT_MS_MIN, limits.PEER_RECONNECT_MS_MAX


class Desk:
    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.redial = ReconnectBackoff(self.clock, SeededRandom(1))

    @property
    def pause_ms(self) -> int:
        return self.redial.due_ms - self.clock.monotonic_ms()

    def fail(self) -> int:
        """One try that comes to nothing; the pause after it."""
        self.clock.advance_ms(max(0, self.pause_ms))
        self.redial.on_closed()
        return self.pause_ms


def test_the_first_try_is_at_once():
    assert Desk().pause_ms == 0


def test_pauses_grow_up_to_a_bound():
    desk = Desk()
    pauses = [desk.fail() for _ in range(30)]
    assert MIN_MS // 2 <= pauses[0] < MIN_MS * 3 // 2
    assert MIN_MS <= pauses[1] < MIN_MS * 3
    assert all(MAX_MS // 2 <= pause < MAX_MS * 3 // 2 for pause in pauses[10:])
    assert len(set(pauses[10:])) > 10, "nodes must not knock in step"


def test_a_connection_that_served_is_made_anew_at_once():
    desk = Desk()
    for _ in range(10):
        desk.fail()
    desk.redial.on_established()
    desk.clock.advance_ms(STABLE_CONNECTION_MS)
    desk.redial.on_closed()
    assert desk.pause_ms == 0
    assert desk.fail() < MIN_MS * 3 // 2, "and if that fails the pauses begin anew"


def test_a_connection_that_ends_at_once_is_a_failure():
    desk = Desk()
    for _ in range(10):
        desk.redial.on_established()
        desk.clock.advance_ms(STABLE_CONNECTION_MS - 1)
        desk.redial.on_closed()
    assert desk.pause_ms >= MAX_MS // 2


def test_a_connection_that_was_never_of_use_is_a_failure():
    desk = Desk()
    desk.redial.on_established()
    desk.clock.advance_ms(STABLE_CONNECTION_MS)
    desk.redial.on_closed()
    desk.clock.advance_ms(10 * STABLE_CONNECTION_MS)  # until the handshake is given up
    desk.redial.on_closed()
    assert desk.pause_ms >= MIN_MS // 2


def test_a_peer_that_calls_is_dialed_at_once():
    desk = Desk()
    for _ in range(10):
        desk.fail()
    desk.redial.on_inbound_connection()
    assert desk.pause_ms == 0
    assert desk.fail() < MIN_MS * 3 // 2


def test_a_call_does_not_put_off_what_is_due():
    desk = Desk()
    desk.clock.advance_ms(500)
    desk.redial.on_inbound_connection()
    assert desk.pause_ms == -500


def test_what_this_node_ends_is_made_anew_soon():
    desk = Desk()
    for _ in range(10):
        desk.fail()
    desk.redial.reset()
    desk.redial.on_closed()
    assert desk.pause_ms < MIN_MS * 3 // 2


def test_a_try_that_is_under_way_for_long_is_given_up_when_the_peer_calls():
    desk = Desk()
    desk.fail()
    desk.clock.advance_ms(10_000)
    desk.redial.on_attempt()
    assert not desk.redial.on_inbound_connection()
    desk.clock.advance_ms(STALLED_ATTEMPT_MS)
    assert desk.redial.on_inbound_connection()
    desk.redial.on_established()
    assert not desk.redial.on_inbound_connection(), "that is no try any more"
