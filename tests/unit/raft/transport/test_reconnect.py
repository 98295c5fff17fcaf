"""Tests for reconnect timing: immediate after a healthy or inbound connection, otherwise with backoff."""

from tq import limits
from tq.raft.transport.reconnect import STABLE_CONNECTION_MS, STALLED_ATTEMPT_MS, ReconnectBackoff
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom

MIN_MS, MAX_MS = limits.PEER_RECONNECT_MS_MIN, limits.PEER_RECONNECT_MS_MAX


class Harness:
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
    assert Harness().pause_ms == 0


def test_backoff_grows_up_to_limit():
    harness = Harness()
    pauses = [harness.fail() for _ in range(30)]
    assert MIN_MS // 2 <= pauses[0] < MIN_MS * 3 // 2
    assert MIN_MS <= pauses[1] < MIN_MS * 3
    assert all(MAX_MS // 2 <= pause < MAX_MS * 3 // 2 for pause in pauses[10:])
    assert len(set(pauses[10:])) > 10, "nodes must not knock in step"


def test_healthy_connection_reconnects_immediately():
    harness = Harness()
    for _ in range(10):
        harness.fail()
    harness.redial.on_established()
    harness.clock.advance_ms(STABLE_CONNECTION_MS)
    harness.redial.on_closed()
    assert harness.pause_ms == 0
    assert harness.fail() < MIN_MS * 3 // 2, "and if that fails the pauses begin anew"


def test_short_lived_connection_is_a_failure():
    harness = Harness()
    for _ in range(10):
        harness.redial.on_established()
        harness.clock.advance_ms(STABLE_CONNECTION_MS - 1)
        harness.redial.on_closed()
    assert harness.pause_ms >= MAX_MS // 2


def test_unused_connection_is_a_failure():
    harness = Harness()
    harness.redial.on_established()
    harness.clock.advance_ms(STABLE_CONNECTION_MS)
    harness.redial.on_closed()
    harness.clock.advance_ms(10 * STABLE_CONNECTION_MS)  # until the handshake times out
    harness.redial.on_closed()
    assert harness.pause_ms >= MIN_MS // 2


def test_inbound_connection_triggers_connect():
    harness = Harness()
    for _ in range(10):
        harness.fail()
    harness.redial.on_inbound_connection()
    assert harness.pause_ms == 0
    assert harness.fail() < MIN_MS * 3 // 2


def test_inbound_connection_does_not_delay_due_attempt():
    harness = Harness()
    harness.clock.advance_ms(500)
    harness.redial.on_inbound_connection()
    assert harness.pause_ms == -500


def test_locally_closed_connection_reconnects_soon():
    harness = Harness()
    for _ in range(10):
        harness.fail()
    harness.redial.reset()
    harness.redial.on_closed()
    assert harness.pause_ms < MIN_MS * 3 // 2


def test_stalled_attempt_is_abandoned_on_inbound_connection():
    harness = Harness()
    harness.fail()
    harness.clock.advance_ms(10_000)
    harness.redial.on_attempt()
    assert not harness.redial.on_inbound_connection()
    harness.clock.advance_ms(STALLED_ATTEMPT_MS)
    assert harness.redial.on_inbound_connection()
    harness.redial.on_established()
    assert not harness.redial.on_inbound_connection(), "that is no try any more"
