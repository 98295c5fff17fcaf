"""Leadership transfer between three simulated brokers: when it happens, to which node, and how long it takes."""

from typing import Any

import pytest

from tq import limits
from tq.broker.cluster.clock_skew import POLL_INTERVAL_MS, ClockState
from tq.errors import Backpressure, InvalidRequest, Unsupported, from_wire
from tq.protocol import messages as m
from tq.sim.cluster import SimCluster

LARGE_OFFSET_MS = limits.CLOCK_OFFSET_LEAD_MS_MAX + 10_000


@pytest.fixture(params=[1, 2, 3])
def cluster(request: pytest.FixtureRequest) -> SimCluster:
    cluster = SimCluster(request.param)
    cluster.start_all()
    cluster.elect()
    cluster.run(2 * POLL_INTERVAL_MS)  # Wait until every node has sampled every clock
    return cluster


def leader(cluster: SimCluster) -> str:
    name = cluster.leader()
    assert name is not None
    return name


def test_transfer_does_not_wait_for_election_timeout(cluster: SimCluster) -> None:
    old = leader(cluster)
    term = cluster.broker(old).node.term
    assert cluster.broker(old).leadership.transfer.try_start("it stops")
    duration_ms = cluster.run_until(lambda: cluster.leader() not in (None, old), 2_000, "another leader")
    assert duration_ms < 150  # An election timeout takes at least 200 ms
    assert cluster.broker(leader(cluster)).node.term == term + 1


def test_follower_and_single_node_have_nothing_to_transfer(cluster: SimCluster) -> None:
    old = leader(cluster)
    for follower in cluster.followers():
        assert not cluster.broker(follower).leadership.transfer.try_start("it stops")
        cluster.kill(follower)
    assert cluster.broker(old).node.is_leader
    cluster.run(100)  # Wait for the connections to close
    assert not cluster.broker(old).leadership.transfer.try_start("it stops")


def test_transfer_chooses_reachable_node(cluster: SimCluster) -> None:
    old = leader(cluster)
    dead, alive = cluster.followers()
    cluster.kill(dead)
    cluster.run(100)
    assert cluster.broker(old).leadership.transfer.try_start("it stops")
    cluster.run_until(lambda: cluster.leader() == alive, 1_000, "the one that is there leads")


def test_leader_with_wrong_clock_steps_down_and_stays_follower(cluster: SimCluster) -> None:
    old = leader(cluster)
    cluster.hosts[old].clock.jump_wall_ms(LARGE_OFFSET_MS)
    cluster.run_until(lambda: cluster.leader() not in (None, old), 3 * POLL_INTERVAL_MS, "a leader with a right clock")
    states = {name: cluster.broker(name).remote_nodes.clock_skew.state for name in cluster.hosts}
    assert states == {name: ClockState.FAR if name == old else ClockState.OK for name in cluster.hosts}
    assert cluster.broker(old).status.node_status()["clock"] == "far"
    new = leader(cluster)
    cluster.broker(new).node.transfer_leadership(old)  # An election could have the same result
    cluster.hosts[new].wake_ms = cluster.now_ms
    cluster.run_until(lambda: cluster.leader() == old, 1_000, "it leads again")
    cluster.run_until(lambda: cluster.leader() not in (None, old), 3 * POLL_INTERVAL_MS, "and gives way again")
    cluster.hosts[old].clock.jump_wall_ms(-LARGE_OFFSET_MS)
    cluster.run(2 * POLL_INTERVAL_MS)
    assert cluster.broker(old).remote_nodes.clock_skew.state is ClockState.OK


def test_transfer_avoids_node_with_wrong_clock(cluster: SimCluster) -> None:
    old = leader(cluster)
    wrong, right = cluster.followers()
    cluster.hosts[wrong].clock.jump_wall_ms(-LARGE_OFFSET_MS)
    cluster.run(2 * POLL_INTERVAL_MS)
    assert cluster.leader() == old
    assert cluster.broker(old).leadership.transfer.try_start("it stops")
    cluster.run_until(lambda: cluster.leader() == right, 1_000, "the one with a right clock leads")


def test_leader_with_wrong_clock_stays_without_alternative(cluster: SimCluster) -> None:
    old = leader(cluster)
    wrong, dead = cluster.followers()
    cluster.kill(dead)
    cluster.hosts[old].clock.jump_wall_ms(LARGE_OFFSET_MS)
    cluster.hosts[wrong].clock.jump_wall_ms(-LARGE_OFFSET_MS)
    cluster.run(3 * POLL_INTERVAL_MS)
    assert cluster.broker(old).remote_nodes.clock_skew.state is ClockState.FAR
    assert cluster.leader() == old


# ---- requested transfers ---------------------------------------------------------------------------------


def ask(cluster: SimCluster, node: str, before: str | None, to: Any, change: str = "transfer") -> dict[str, Any]:
    """Send CHANGE_CLUSTER to ``node``, and return its response or raise its error."""
    client = cluster.hosts[node].connect()
    hello = client.ask(m.Hello, 1, 1, "operator")
    cluster.run_until(lambda: hello in client.answers, 2_000, "a greeting")
    rid = client.ask(m.ChangeCluster, change, {"from": before, "to": to})
    cluster.run_until(lambda: rid in client.answers, 2_000, "an answer")
    reply: Any = client.answers[rid]
    if isinstance(reply, m.ErrorReply):
        raise from_wire(reply.error)
    answer: dict[str, Any] = reply.answer
    return answer


@pytest.mark.parametrize("at", ["leader", "follower"])
def test_requested_node_becomes_leader(cluster: SimCluster, at: str) -> None:
    old = leader(cluster)
    first, second = cluster.followers()
    for to in (first, second):
        assert ask(cluster, old if at == "leader" else second, old, to) == {"leader": old, "to": to}
        duration_ms = cluster.run_until(lambda to=to: cluster.leader() == to, 1_000, "it leads")  # type: ignore[misc]
        assert duration_ms < 150
        cluster.elect()
        old = to


def test_transfer_without_target_chooses_another_node(cluster: SimCluster) -> None:
    old = leader(cluster)
    target = ask(cluster, old, old, None)["to"]
    assert target in cluster.followers()
    cluster.run_until(lambda: cluster.leader() == target, 1_000, "it leads")


def test_repeated_request_does_not_transfer_again(cluster: SimCluster) -> None:
    """The response may be lost together with the old leader."""
    old = leader(cluster)
    ask(cluster, old, old, None)
    cluster.run_until(lambda: cluster.leader() not in (None, old), 1_000, "another leads")
    new = cluster.elect()
    assert ask(cluster, new, old, None) == {"leader": new, "to": None}
    assert ask(cluster, new, new, new) == {"leader": new, "to": None}
    cluster.run(1_000)
    assert leader(cluster) == new


def test_concurrent_transfer_is_rejected(cluster: SimCluster) -> None:
    old = leader(cluster)
    first, second = cluster.followers()
    cluster.network.cut(first, old)  # The leader cannot see the target catch up
    cluster.network.cut(old, first)
    assert ask(cluster, old, old, first) == {"leader": old, "to": first}
    assert ask(cluster, old, old, None)["to"] == first
    with pytest.raises(Backpressure, match=f"transfer to {first}"):
        ask(cluster, old, old, second)
    cluster.heal()
    cluster.elect()


def test_unsuitable_target_is_rejected_with_reason(cluster: SimCluster) -> None:
    old = leader(cluster)
    first, second = cluster.followers()
    with pytest.raises(InvalidRequest, match="one of the other voters"):
        ask(cluster, old, old, "n9")
    cluster.hosts[second].clock.jump_wall_ms(LARGE_OFFSET_MS)
    cluster.run(3 * POLL_INTERVAL_MS)
    with pytest.raises(InvalidRequest, match=f"{second}: its clock"):
        ask(cluster, old, old, second)
    cluster.kill(first)
    cluster.run(200)
    with pytest.raises(InvalidRequest, match=f"{first}: it is unreachable"):
        ask(cluster, old, old, first)
    with pytest.raises(InvalidRequest, match="no other voter"):
        ask(cluster, old, old, None)
    with pytest.raises(InvalidRequest):
        ask(cluster, old, old, 7)
    with pytest.raises(Unsupported):
        ask(cluster, old, old, None, change="split")
    assert leader(cluster) == old
