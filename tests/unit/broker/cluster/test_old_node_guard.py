"""Tests that a node with an old state neither writes to, nor stays in, a cluster of an old release."""

import pytest

from tq.broker.cluster.format_gate import FormatGate
from tq.broker.cluster.old_node_guard import REPORT_WAIT_MS, OldNodeGuard
from tq.errors import Unsupported
from tq.sim.clock import VirtualClock
from tq.statemachine.log_formats import OLDEST_LIVE

CURRENT, SILENT, DOWN, LEFT = "current", "silent", "down", "left after its report"


class Rig:
    """The voter n1, with the voters n2 and n3 and the standby n4."""

    def __init__(self, state_format: int = OLDEST_LIVE - 1) -> None:
        self.queries = []
        self.clock = VirtualClock()
        voters = ["n1", "n2", "n3"]
        members = [*voters, "n4"]
        self.gate = FormatGate("n1", lambda: members, lambda: state_format, self.queries.append, self.clock)
        self.guard = OldNodeGuard("n1", lambda: voters, lambda: members, self.gate, self.clock)

    def connect(self, peer: str, behaviour: str) -> None:
        if behaviour != DOWN:
            self.gate.on_peer_changed(peer, is_reachable=True)
        if behaviour in (CURRENT, LEFT):
            self.gate.on_report(peer, [1, OLDEST_LIVE])
            self.guard.check_peer(peer)
        if behaviour == LEFT:
            self.gate.on_peer_changed(peer, is_reachable=False)


@pytest.mark.parametrize(
    ("peers", "immediately", "after_waiting"),
    [
        ((CURRENT, CURRENT, CURRENT), True, True),
        ((CURRENT, DOWN, DOWN), True, True),
        ((CURRENT, SILENT, CURRENT), False, True),
        ((CURRENT, CURRENT, SILENT), False, True),
        ((SILENT, SILENT, CURRENT), False, False),
        ((DOWN, DOWN, CURRENT), False, False),
        ((LEFT, DOWN, DOWN), False, False),
    ],
)
def test_leader_needs_a_quorum_of_reports_and_waits_briefly_for_the_rest(peers, immediately, after_waiting):
    rig = Rig()
    for peer, behaviour in zip(("n2", "n3", "n4"), peers, strict=True):
        rig.connect(peer, behaviour)
    rig.clock.advance_ms(REPORT_WAIT_MS - 1)
    assert rig.guard.may_write() is immediately
    rig.clock.advance_ms(1)
    assert rig.guard.may_write() is after_waiting


@pytest.mark.parametrize("reported", [None, [1, 3], [1, OLDEST_LIVE - 1]])
def test_old_member_stops_only_a_node_with_an_old_state(reported):
    old, raised = Rig(), Rig(OLDEST_LIVE)
    for rig in (old, raised):
        rig.connect("n3", SILENT)
        rig.gate.on_report("n3", reported)
    with pytest.raises(Unsupported) as caught:
        old.guard.check_peer("n3")
    assert caught.value.detail == {"nodes": ["n3"]}
    raised.guard.check_peer("n3")
    assert raised.guard.may_write()


def test_requests_go_only_to_a_member_that_has_reported_since_it_connected():
    rig = Rig()
    rig.connect("n2", CURRENT)
    assert rig.guard.may_send_to("n2")
    rig.connect("n2", SILENT)
    assert not rig.guard.may_send_to("n2")
    assert Rig(OLDEST_LIVE).guard.may_send_to("n2")


@pytest.mark.parametrize(
    ("state_format", "behaviour", "count"), [(1, SILENT, 2), (1, CURRENT, 1), (1, LEFT, 1), (OLDEST_LIVE, SILENT, 1)]
)
def test_lost_query_is_repeated(state_format, behaviour, count):
    rig = Rig(state_format)
    rig.connect("n2", behaviour)
    rig.queries[0]({})
    rig.guard.run_once()
    assert len(rig.queries) == count


def test_old_node_in_a_raised_cluster_is_reported_once() -> None:
    rig, warned = Rig(OLDEST_LIVE), []
    for newest in (OLDEST_LIVE - 1, OLDEST_LIVE - 1, OLDEST_LIVE, OLDEST_LIVE - 1):
        rig.gate.on_report("n2", [1, newest])
        warned.append(rig.guard.take_warning("n2") is not None)
    assert warned == [True, False, False, True]
