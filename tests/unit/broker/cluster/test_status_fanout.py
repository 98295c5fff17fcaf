"""Tests for collecting status reports from the other nodes."""

import pytest

from tq.broker.cluster.status_fanout import (
    RESPONSE_TIMEOUT_MS,
    STATUS_REQUEST,
    STATUS_RESPONSE,
    PeerReport,
    StatusFanout,
)
from tq.broker.core.deadlines import Deadlines
from tq.errors import InternalError
from tq.model import cbor
from tq.sim.clock import VirtualClock


class Ring:
    """Three nodes whose messages are delivered by ``carry``."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.down: set[str] = set()
        self.wire: list[tuple[str, str, bytes]] = []
        self.ids = ("n1", "n2", "n3")
        self.deadlines = {id: Deadlines(self.clock) for id in self.ids}
        self.nodes = {id: self.node(id) for id in self.ids}
        self.done: list[dict[str, PeerReport | None]] = []

    def node(self, id: str) -> StatusFanout:
        def send(peer: str, message: bytes) -> bool:
            if peer in self.down:
                return False
            self.wire.append((id, peer, message))
            return True

        return StatusFanout([other for other in self.ids if other != id], send, lambda: {"id": id}, self.deadlines[id])

    def carry(self) -> None:
        while self.wire:
            sender, peer, message = self.wire.pop(0)
            if peer not in self.down:
                self.nodes[peer].on_message(sender, message)

    def wait(self) -> None:
        self.clock.advance_ms(RESPONSE_TIMEOUT_MS)
        self.deadlines["n1"].run_due()


def test_every_peer_is_queried_and_reported() -> None:
    ring = Ring()
    ring.nodes["n1"].request_status(ring.done.append)
    assert ring.done == []
    ring.carry()
    assert ring.done == [{"n2": {"id": "n2"}, "n3": {"id": "n3"}}]
    ring.wait()
    assert len(ring.done) == 1


def test_unreachable_or_silent_peer_is_none() -> None:
    ring = Ring()
    ring.down.add("n3")
    ring.nodes["n1"].request_status(ring.done.append)
    ring.carry()
    assert ring.done == [{"n2": {"id": "n2"}, "n3": None}]
    ring.down = set()
    ring.nodes["n1"].request_status(ring.done.append)
    ring.wire.pop()  # The query to n3.
    ring.carry()
    assert len(ring.done) == 1
    ring.wait()
    assert ring.done[1] == {"n2": {"id": "n2"}, "n3": None}


def test_late_duplicate_and_foreign_responses_are_ignored() -> None:
    ring = Ring()
    ring.nodes["n1"].request_status(ring.done.append)
    ring.wait()
    assert ring.done == [{"n2": None, "n3": None}]
    ring.carry()
    ring.nodes["n1"].on_message("n2", cbor.dumps([STATUS_RESPONSE, 99, {}]))
    assert len(ring.done) == 1


def test_single_node_completes_immediately() -> None:
    done: list[dict[str, PeerReport | None]] = []
    StatusFanout([], lambda _peer, _message: False, dict, Deadlines(VirtualClock())).request_status(done.append)
    assert done == [{}]


@pytest.mark.parametrize("message", [[STATUS_REQUEST], [STATUS_RESPONSE, 1], [7, 1], "x"])
def test_malformed_message_stops_the_node(message: object) -> None:
    with pytest.raises(InternalError, match=r"n2 .* status message"):
        Ring().nodes["n1"].on_message("n2", cbor.dumps(message))


def test_only_timely_reports_reach_the_callback() -> None:
    ring = Ring()
    received: list[tuple[str, PeerReport]] = []
    deadlines = ring.deadlines["n1"]
    ring.nodes["n1"] = StatusFanout(
        ["n2", "n3"],
        lambda peer, message: not ring.wire.append(("n1", peer, message)),
        dict,
        deadlines,
        lambda peer, status: received.append((peer, status)),
    )
    ring.nodes["n1"].request_status(ring.done.append)
    late = ring.wire.pop()
    ring.carry()
    assert received == [("n2", {"id": "n2"})]
    ring.wait()
    ring.wire.append(late)
    ring.carry()
    assert received == [("n2", {"id": "n2"})]
