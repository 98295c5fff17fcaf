"""Tests for holding requests while there is no leader."""

from typing import Any

import pytest

from tq.broker.cluster import held_requests
from tq.broker.cluster.held_requests import HeldRequests
from tq.broker.core.routing import HOLD_MS
from tq.errors import NotLeader, TqError
from tq.protocol import messages as m
from tq.sim.clock import VirtualClock


class Wire:
    """A fake connection."""

    def __init__(self) -> None:
        self.is_closed = False
        self.errors: list[tuple[int | None, TqError]] = []

    def send_error(self, rid: int | None, error: TqError) -> None:
        self.errors.append((rid, error))


class Rig:
    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.dispatched: list[tuple[Any, int]] = []
        self.has_leader = True
        self.holding = HeldRequests(self.clock, lambda: NotLeader("nobody leads", retry_after=0.1))
        self.wire = Wire()

    def _ask(self, wire: Any, message: Any) -> None:
        if self.has_leader:
            self.dispatched.append((wire, message.rid))
        else:
            self.holding.hold(wire, message)

    def release(self) -> None:
        self.holding.release(self._ask)

    def hold(self, *rids: int, wire: Wire | None = None, size: int = 1) -> None:
        for rid in rids:
            self.holding.hold(wire or self.wire, m.SubmitTask(rid, [bytes(size)]))  # type: ignore[arg-type]


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_held_requests_are_dispatched_once_in_order(rig):
    other = Wire()
    rig.hold(1, 2)
    rig.hold(3, wire=other)
    rig.release()
    rig.release()
    assert rig.dispatched == [(rig.wire, 1), (rig.wire, 2), (other, 3)]
    rig.clock.advance_ms(HOLD_MS)
    rig.holding.reject_expired()
    assert rig.wire.errors == other.errors == []


def test_request_is_rejected_if_no_leader_appears(rig):
    rig.hold(1)
    rig.clock.advance_ms(HOLD_MS - 1)
    rig.hold(2)
    rig.holding.reject_expired()
    assert rig.wire.errors == []
    rig.clock.advance_ms(1)
    rig.holding.reject_expired()
    [(rid, error)] = rig.wire.errors
    assert (rid, type(error), error.retry_after) == (1, NotLeader, 0.1)
    assert len(rig.holding) == 1


def test_request_of_a_closed_connection_is_dropped(rig):
    rig.hold(1)
    rig.wire.is_closed = True
    rig.release()
    assert (rig.dispatched, len(rig.holding)) == ([], 0)


def test_request_without_a_leader_is_held_again(rig):
    rig.hold(1, 2)
    rig.has_leader = False
    rig.release()
    assert len(rig.holding) == 2
    rig.has_leader = True
    rig.release()
    assert [rid for _wire, rid in rig.dispatched] == [1, 2]


def test_redispatch_does_not_extend_the_deadline(rig):
    rig.hold(1)
    rig.has_leader = False
    rig.clock.advance_ms(HOLD_MS - 1)
    rig.release()
    rig.hold(2)
    rig.clock.advance_ms(1)
    rig.holding.reject_expired()
    assert [rid for rid, _error in rig.wire.errors] == [1]
    assert len(rig.holding) == 1


def test_number_of_requests_is_limited(rig, monkeypatch):
    monkeypatch.setattr(held_requests, "HELD_MAX", 2)
    rig.hold(1, 2)
    with pytest.raises(NotLeader):
        rig.hold(3)
    rig.release()
    rig.hold(4)


def test_size_of_requests_is_limited_and_capacity_is_freed(rig, monkeypatch):
    monkeypatch.setattr(held_requests, "HELD_BYTES_MAX", 10_000)
    for _ in range(3):
        rig.hold(1, size=9_000)
        with pytest.raises(NotLeader):
            rig.hold(2, size=9_000)
        rig.clock.advance_ms(HOLD_MS)
        rig.holding.reject_expired()
    rig.hold(3, size=9_000)
    rig.release()
    rig.hold(4, size=9_000)
