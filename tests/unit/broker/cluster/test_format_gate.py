"""Tests that a log format is written only after every voter has reported support for it."""

from collections.abc import Callable
from typing import Any

import pytest

from tests.simulation.cluster.next_format import NEXT, add_next_format
from tests.simulation.cluster.three_brokers import NAMES, Brokers
from tests.unit.broker.rig import task
from tq.broker.cluster.format_gate import FormatGate
from tq.broker.leader.services import incremental
from tq.errors import BrokerUnavailable, TqError, Unsupported, from_wire
from tq.protocol import messages as m
from tq.sim.clock import VirtualClock
from tq.statemachine import format_version
from tq.statemachine.log_formats import FORMAT, OLDEST_LIVE


class Rig:
    """Node n1, which is the leader of n2 and n3."""

    def __init__(self) -> None:
        self.voters = ["n1", "n2", "n3"]
        self.in_state = 1
        self.queries: list[Callable[[Any], None]] = []
        self.clock = VirtualClock()
        self.formats = FormatGate("n1", lambda: self.voters, lambda: self.in_state, self.queries.append, self.clock)

    def rejection(self, format_: int = NEXT) -> TqError | None:
        return self.formats.format_error(format_)


@pytest.fixture
def rig() -> Rig:
    rig = Rig()
    for peer in ("n2", "n3"):
        rig.formats.on_peer_changed(peer, True)
    return rig


def test_format_is_allowed_when_all_voters_support_it(rig: Rig) -> None:
    rig.formats.on_report("n2", [1, NEXT])
    rig.formats.on_report("n3", [1, NEXT + 1])
    assert rig.rejection() is None
    rejection = rig.rejection(NEXT + 1)
    assert isinstance(rejection, Unsupported)
    assert rejection.detail == {"nodes": ["n2"]}


@pytest.mark.parametrize("reported", [None, [1, 2], "3", [1], {"a": 1}])
def test_node_without_a_format_report_must_be_upgraded(rig: Rig, reported: object) -> None:
    rig.formats.on_report("n2", reported)
    rig.formats.on_report("n3", reported)
    rejection = rig.rejection()
    assert isinstance(rejection, Unsupported)
    assert rejection.detail == {"nodes": ["n2", "n3"]}
    assert "Upgrade n2 and n3" in rejection.message
    assert rig.rejection(OLDEST_LIVE) is None


def test_unqueried_node_is_queried_and_the_error_is_retryable(rig: Rig) -> None:
    rig.formats.on_report("n2", [1, NEXT])
    assert len(rig.queries) == 1  # One query is already in flight.
    rejection = rig.rejection()
    assert isinstance(rejection, BrokerUnavailable)
    assert rejection.retryable
    assert "n3" in rejection.message
    assert len(rig.queries) == 1
    rig.queries[0]({})  # The query has ended without a response from n3.
    rig.rejection()
    assert len(rig.queries) == 2


def test_unavailable_node_counts_with_its_last_report(rig: Rig) -> None:
    rig.formats.on_report("n2", [1, NEXT])
    rig.formats.on_report("n3", [1, NEXT])
    rig.formats.on_peer_changed("n3", False)
    assert rig.rejection() is None


def test_reconnected_node_must_report_again(rig: Rig) -> None:
    rig.formats.on_report("n2", [1, NEXT])
    rig.formats.on_report("n3", [1, NEXT])
    rig.formats.on_peer_changed("n3", False)
    rig.formats.on_peer_changed("n3", True)
    assert isinstance(rig.rejection(), BrokerUnavailable)  # Its formats are unknown again.
    rig.formats.on_report("n3", None)
    rejection = rig.rejection()
    assert isinstance(rejection, Unsupported)
    assert "Upgrade n3" in rejection.message


def test_node_that_the_leader_never_saw_must_be_started(rig: Rig) -> None:
    rig.formats.on_report("n2", [1, NEXT])
    rig.formats.on_peer_changed("n3", False)
    rejection = rig.rejection()
    assert isinstance(rejection, Unsupported)
    assert "Start n3" in rejection.message


def test_format_in_the_state_is_always_allowed(rig: Rig) -> None:
    rig.in_state = NEXT
    assert rig.rejection() is None
    assert rig.formats.entry_format == NEXT


def test_single_node_queries_no_peers() -> None:
    rig = Rig()
    rig.voters = ["n1"]
    assert rig.rejection() is None
    assert rig.queries == []


# ---- with real brokers -----------------------------------------------------------------------------------


@pytest.fixture
def next_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """Add one format to all nodes. The cluster is an upgraded one, which does not switch to it by itself."""
    monkeypatch.setattr(incremental, "next_format_upgrade", lambda *_: None)
    add_next_format(monkeypatch)


def request(brokers: Brokers, build: Callable[[int], m.Message]) -> m.Message:
    """Send a request to the leader and return its response."""
    replies: list[m.Message] = []
    peer = brokers.peer(brokers.elect())
    peer.ask(build, replies.append)
    brokers.run_until(lambda: bool(replies), "an answer")
    return replies[0]


def pause(brokers: Brokers, number: int) -> m.Message:
    return request(brokers, lambda rid: m.SetQueue(rid, b"%016d" % number, "mail", {"paused": True}, "ana"))


def test_new_format_is_usable_after_the_last_node_is_upgraded(next_version: None) -> None:
    brokers = Brokers(1)
    for name in NAMES:
        brokers.start(name)
    leader = brokers.elect()
    old = next(name for name in NAMES if name != leader)
    broker = brokers[old].broker
    assert broker is not None
    broker.remote_nodes.format_gate.supported_range = lambda: [1, FORMAT]
    for other in brokers.members.values():
        if other.broker is not None and other.broker is not broker:
            other.broker.on_peer(old, True)
    for _ in range(10):
        brokers.step()

    refused = pause(brokers, 1)
    assert isinstance(refused, m.ErrorReply)
    error = from_wire(refused.error)
    assert isinstance(error, Unsupported)
    assert f"Upgrade {old}" in error.message
    assert isinstance(request(brokers, lambda rid: m.SubmitTask(rid, [task(1)])), m.SubmitReply)

    brokers.lose_power(old)
    brokers.start(old)
    for _ in range(10):
        brokers.step()
    assert isinstance(pause(brokers, 3), m.SetQueueReply)
    brokers.run_until(lambda: len(brokers.digests()) == 1, "equal states")


def test_downgrade_window_counts_from_the_last_upgrade_and_needs_every_node(rig: Rig) -> None:
    gate, newest = rig.formats, format_version.FORMATS[-1]

    def restart(peer: str, supported: int) -> None:
        gate.on_peer_changed(peer, is_reachable=True)
        assert not gate.has_been_upgraded_for(0), "its version is unknown until it reports"
        gate.on_report(peer, [1, supported])

    restart("n2", newest)
    restart("n3", newest)
    rig.clock.advance_ms(900)
    restart("n3", newest - 1)
    rig.clock.advance_ms(5_000)
    assert not gate.has_been_upgraded_for(0)
    restart("n3", newest)
    rig.clock.advance_ms(999)
    restart("n2", newest)
    assert not gate.has_been_upgraded_for(1_000)
    rig.clock.advance_ms(1)
    assert gate.has_been_upgraded_for(1_000), "a restart with the same version does not extend the window"
    gate.on_peer_changed("n2", is_reachable=False)
    assert not gate.has_been_upgraded_for(1_000), "a stopped node may be about to be downgraded"
