"""Tests for request routing and for tracking the leader."""

from types import SimpleNamespace

import pytest

from tq import config
from tq.broker.core.routing import HOLD_MS, LeaderState, Route, Router, choose_route
from tq.sim.clock import VirtualClock

PEERS = tuple(config.PeerEntry(f"n{n}", f"127.0.0.1:{7400 + n}", f"127.0.0.1:{7500 + n}") for n in (1, 2, 3))


def table() -> list[tuple[str, str, str]]:
    """Parse the routing table in the docstring of ``choose_route``, so that the documentation is tested."""
    lines = (choose_route.__doc__ or "").partition("::")[2].splitlines()
    rows = [line.split() for line in lines if line.split() and line.split()[0] in LeaderState.__members__]
    return [(leader, client, relayed) for leader, client, relayed in rows]


def test_table_covers_every_case() -> None:
    assert [row[0] for row in table()] == list(LeaderState.__members__)


@pytest.mark.parametrize(("leader", "client", "relayed"), table())
def test_leader_requests_follow_the_table(leader: str, client: str, relayed: str) -> None:
    assert choose_route(LeaderState[leader], needs_leader=True, is_relayed=False) is Route[client]
    assert choose_route(LeaderState[leader], needs_leader=True, is_relayed=True) is Route[relayed]


@pytest.mark.parametrize("leader", LeaderState)
@pytest.mark.parametrize("is_relayed", [True, False])
def test_other_requests_are_handled_locally(leader: LeaderState, is_relayed: bool) -> None:
    assert choose_route(leader, needs_leader=False, is_relayed=is_relayed) is Route.HANDLE


# ---- leader tracking -----------------------------------------------------------------------------------


class Node:
    def __init__(self) -> None:
        self.membership = SimpleNamespace(
            voters=("n1", "n2", "n3"),
            peers=["n2", "n3"],
            members=["n1", "n2", "n3"],
            records={},
            is_removed=False,
            list_index=0,
        )
        self.commit_queue = SimpleNamespace(commit_index=0)
        self.leader_id: str | None = None
        self.leader_term = 0


class Rig:
    """Node n1 in a cluster of three."""

    def __init__(self) -> None:
        self.node = Node()
        self.clock = VirtualClock()
        node = config.NodeSection(id="n1")
        settings = config.Config(node=node, cluster=config.ClusterSection(peers=PEERS, secret_file="secret"))
        self.routing = Router(settings, self.node, self.clock)  # type: ignore[arg-type]

    def led_by(self, leader: str | None) -> None:
        self.node.leader_id = leader
        self.routing.poll_leader_change()


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_starting_node_does_not_wait_for_a_leader(rig):
    assert rig.routing.leader_state is LeaderState.LOST
    assert rig.routing.leader_address is None


def test_leader_state_in_its_own_term(rig):
    rig.node.leader_term = 5
    rig.led_by("n1")
    assert rig.routing.leader_state is LeaderState.STARTING
    rig.routing.is_serving = True
    assert rig.routing.leader_state is LeaderState.SERVING
    assert rig.routing.leader_address == "127.0.0.1:7501"
    assert rig.routing.remote_leader_address is None


def test_reachable_remote_leader(rig):
    rig.led_by("n2")
    rig.routing.on_peer_changed("n2", is_reachable=True)
    assert rig.routing.leader_state is LeaderState.REMOTE
    assert rig.routing.leader_address == rig.routing.remote_leader_address == "127.0.0.1:7502"


def test_lost_leader_is_awaited_for_one_election(rig):
    rig.led_by("n2")
    rig.routing.on_peer_changed("n2", is_reachable=True)
    rig.node.leader_id = None
    assert rig.routing.leader_state is LeaderState.ELECTING, "before the next turn detects the change"
    assert rig.routing.poll_leader_change()
    assert not rig.routing.poll_leader_change()
    rig.clock.advance_ms(HOLD_MS - 1)
    assert rig.routing.leader_state is LeaderState.ELECTING
    rig.clock.advance_ms(1)
    assert rig.routing.leader_state is LeaderState.LOST


def test_lost_link_is_awaited_for_one_election(rig):
    """After that, requests go to the relay, which reports that the leader is unreachable."""
    rig.led_by("n2")
    rig.routing.on_peer_changed("n2", is_reachable=True)
    rig.clock.advance_ms(60_000)
    rig.routing.on_peer_changed("n3", is_reachable=False)
    rig.routing.on_peer_changed("n2", is_reachable=False)
    assert rig.routing.leader_state is LeaderState.ELECTING
    rig.clock.advance_ms(HOLD_MS)
    assert rig.routing.leader_state is LeaderState.REMOTE


def test_error_explains_why_there_is_no_leader(rig):
    """Without a quorum, "not the leader" would be misleading."""
    assert "3 voters): n1 cannot reach n2 and n3" in rig.routing.not_leader_error().message
    rig.routing.on_peer_changed("n3", is_reachable=True)
    assert "has no leader" in rig.routing.not_leader_error().message
    rig.led_by("n3")
    rejection = rig.routing.not_leader_error()
    assert rejection.leader == "127.0.0.1:7503"
    assert "not the leader" in rejection.message


def test_removed_node_rejects_immediately(rig: Rig) -> None:
    rig.led_by("n2")
    rig.routing.on_peer_changed("n2", is_reachable=True)
    assert rig.routing.leader_state is LeaderState.REMOTE
    rig.node.membership.is_removed = True
    assert rig.routing.leader_state is LeaderState.LOST
    assert "n1 was removed from the cluster" in rig.routing.not_leader_error().message
