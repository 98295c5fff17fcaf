"""Tests for reconnect timing: immediate after a healthy or inbound connection, otherwise with backoff."""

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
        """Fail one attempt and return the delay before the next."""
        self.clock.advance_ms(max(0, self.pause_ms))
        self.redial.on_closed()
        return self.pause_ms


def test_first_attempt_is_immediate():
    assert Desk().pause_ms == 0


def test_backoff_grows_up_to_limit():
    desk = Desk()
    pauses = [desk.fail() for _ in range(30)]
    assert MIN_MS // 2 <= pauses[0] < MIN_MS * 3 // 2
    assert MIN_MS <= pauses[1] < MIN_MS * 3
    assert all(MAX_MS // 2 <= pause < MAX_MS * 3 // 2 for pause in pauses[10:])
    assert len(set(pauses[10:])) > 10, "nodes must not knock in step"


def test_healthy_connection_reconnects_immediately():
    desk = Desk()
    for _ in range(10):
        desk.fail()
    desk.redial.on_established()
    desk.clock.advance_ms(STABLE_CONNECTION_MS)
    desk.redial.on_closed()
    assert desk.pause_ms == 0
    assert desk.fail() < MIN_MS * 3 // 2, "and if that fails the pauses begin anew"


def test_short_lived_connection_is_a_failure():
    desk = Desk()
    for _ in range(10):
        desk.redial.on_established()
        desk.clock.advance_ms(STABLE_CONNECTION_MS - 1)
        desk.redial.on_closed()
    assert desk.pause_ms >= MAX_MS // 2


def test_unused_connection_is_a_failure():
    desk = Desk()
    desk.redial.on_established()
    desk.clock.advance_ms(STABLE_CONNECTION_MS)
    desk.redial.on_closed()
    desk.clock.advance_ms(10 * STABLE_CONNECTION_MS)  # until the handshake is given up
    desk.redial.on_closed()
    assert desk.pause_ms >= MIN_MS // 2


def test_inbound_connection_triggers_connect():
    desk = Desk()
    for _ in range(10):
        desk.fail()
    desk.redial.on_inbound_connection()
    assert desk.pause_ms == 0
    assert desk.fail() < MIN_MS * 3 // 2


def test_inbound_connection_does_not_delay_due_attempt():
    desk = Desk()
    desk.clock.advance_ms(500)
    desk.redial.on_inbound_connection()
    assert desk.pause_ms == -500


def test_locally_closed_connection_reconnects_soon():
    desk = Desk()
    for _ in range(10):
        desk.fail()
    desk.redial.reset()
    desk.redial.on_closed()
    assert desk.pause_ms < MIN_MS * 3 // 2


def test_stalled_attempt_is_abandoned_on_inbound_connection():
    desk = Desk()
    desk.fail()
    desk.clock.advance_ms(10_000)
    desk.redial.on_attempt()
    assert not desk.redial.on_inbound_connection()
    desk.clock.advance_ms(STALLED_ATTEMPT_MS)
    assert desk.redial.on_inbound_connection()
    desk.redial.on_established()
    assert not desk.redial.on_inbound_connection(), "that is no try any more"
