"""Tests for deriving the leader, the lag and the failure tolerance from the nodes' reports."""

from typing import Any

import pytest

from tests.unit.broker.rig import BrokerRig
from tq.broker.stats.node_status import cluster_view
from tq.config import PeerEntry
from tq.model.enums import NODE_KEYS
from tq.protocol import messages as m

PEERS = tuple(PeerEntry(f"n{n}", f"127.0.0.1:{n}", f"127.0.0.1:{n}0") for n in range(1, 6))


def node(id: str, role: str = "follower", leader: str | None = "n1", term: int = 3, **more: Any) -> dict[str, Any]:
    return {
        "id": id,
        "reachable": True,
        "role": role,
        "term": term,
        "leader": leader,
        "commit": 90,
        "applied": 90,
        **more,
    }


def view(
    *reported: dict[str, Any], size: int = 3, me: str = "n1", peer_states: dict[str, Any] | None = None
) -> dict[str, Any]:
    return cluster_view(b"c" * 16, "tq", me, PEERS[:size], {one["id"]: one for one in reported}, peer_states or {})


def test_all_nodes_follow_one_leader() -> None:
    shown = view(node("n1", "leader"), node("n2"), node("n3", commit=80, applied=70))
    assert shown["cluster"] == {"id": "63" * 16, "name": "tq", "leader": "n1", "term": 3, "answered_by": "n1"}
    assert shown["may_lose"] == 1
    assert [one["lag"] for one in shown["nodes"]] == [0, 0, 20]


def test_five_nodes_tolerate_two_failures() -> None:
    nodes = [node("n1", "leader"), *(node(f"n{n}") for n in range(2, 6))]
    assert view(*nodes, size=5)["may_lose"] == 2
    assert view(*nodes[:4], size=5)["may_lose"] == 1
    assert view(*nodes[:3], size=5)["may_lose"] == 0
    assert view(*nodes[:2], size=5)["may_lose"] == 0


@pytest.mark.parametrize(
    ("leader", "applied", "tolerated"),
    [
        pytest.param({"catch_up_targets": {"n3": 80}}, 0, 0, id="copying the log"),
        pytest.param({"catch_up_targets": {"n3": 80}}, 80, 1, id="caught up since the leader's report"),
        pytest.param({"catch_up_targets": {"n3": 95}}, 90, 1, id="lacks only uncommitted entries"),
        pytest.param({"raft": {"base_index": 50}}, 49, 0, id="needs a snapshot"),
        pytest.param({"raft": {"base_index": 50}, "catch_up_targets": {}}, 70, 1, id="follows a busy leader"),
    ],
)
def test_only_voters_with_the_data_count(leader: dict[str, Any], applied: int, tolerated: int) -> None:
    assert view(node("n1", "leader", **leader), node("n2"), node("n3", applied=applied))["may_lose"] == tolerated


def test_node_being_rebuilt_does_not_count() -> None:
    peers = [PeerEntry(id, "127.0.0.1:1", "127.0.0.1:2") for id in ("n1", "n2", "n3")]

    def shown(*voters: str) -> dict[str, Any]:
        reported = {peer.id: node(peer.id, "leader" if peer.id == "n1" else "follower") for peer in peers}
        return cluster_view(b"c" * 16, "tq", "n1", peers, reported, {}, voters)

    assert shown("n1", "n3")["may_lose"] == 0
    assert [one["joining"] for one in shown("n1", "n3")["nodes"]] == [None, True, None]
    assert shown("n1", "n2", "n3")["may_lose"] == 1


def test_silent_node_is_shown_with_a_reason() -> None:
    peer_states = {
        "n2": {"reason": "Connection refused", "refused": None},
        "n3": {"reason": "x", "refused": "another disk"},
    }
    shown = view(node("n1", "leader"), peer_states=peer_states)
    assert shown["may_lose"] == 0
    assert {key: value for key, value in shown["nodes"][1].items() if value is not None} == {
        "id": "n2",
        "address": "127.0.0.1:20",
        "reachable": False,
        "reason": "Connection refused",
    }
    assert [set(one) for one in shown["nodes"]] == [set(NODE_KEYS)] * 3
    assert shown["nodes"][2]["reason"] == "another disk"
    assert view(node("n1"))["nodes"][1]["reason"] == "it did not respond in time"


def test_only_a_silent_node_is_shown_as_catching_up() -> None:
    copy = {"bytes": 1, "of_bytes": 2}
    leader = node("n1", "leader", copies={"n2": copy, "n3": copy})
    _, lost, busy = view(leader, peer_states={"n2": {"refused": "an older copy"}})["nodes"]
    assert (lost["copy"], lost["reason"]) == (None, "an older copy")
    assert (busy["copy"], busy["reason"]) == (copy, "its connection is busy while it catches up with the leader")


def test_no_failure_is_tolerated_without_a_leader() -> None:
    shown = view(node("n1", "candidate", None), node("n2", leader=None), node("n3", leader=None))
    assert shown["cluster"]["leader"] is None
    assert shown["may_lose"] == 0


def test_stale_leader_does_not_count() -> None:
    shown = view(
        node("n1", "leader", term=3), node("n2", "leader", leader="n2", term=4), node("n3", leader="n2", term=4)
    )
    assert (shown["cluster"]["leader"], shown["cluster"]["term"], shown["may_lose"]) == ("n2", 4, 0)


def test_node_in_an_old_term_does_not_count() -> None:
    assert view(node("n1", "leader", term=5), node("n2", term=5), node("n3", term=4))["may_lose"] == 0


def test_single_node() -> None:
    shown = cluster_view(b"c" * 16, "tq", "n1", (), {"n1": node("n1", "leader")}, {})
    assert (shown["may_lose"], len(shown["nodes"])) == (0, 1)


def test_node_report_has_only_the_known_fields() -> None:
    (row,) = BrokerRig().connect().call(m.ClusterStatus).status["nodes"]
    assert set(row) == set(NODE_KEYS)
