"""Membership changes in a simulated cluster."""

from typing import Any

import pytest

from tests.simulation.cluster.scripting import ScriptClient, elect_among
from tq import limits
from tq.errors import Backpressure, NotLeader
from tq.protocol import messages as m
from tq.sim.cluster import SimCluster

READY_MS = limits.FOLLOWER_READY_MS


def change(cluster: SimCluster, kind: str, name: str, **arguments: Any) -> Any:
    """Request a membership change, retrying like a client until there is a response."""
    for _ in range(50):
        try:
            return (
                ScriptClient(cluster, elect_among(cluster))
                .call(m.ChangeCluster, kind, {"node": name, **arguments})
                .answer
            )
        except NotLeader, Backpressure:
            cluster.run(100)
    pytest.fail("never answered")


def newcomers(cluster: SimCluster) -> list[str]:
    """Return the nodes that are waiting to join and that the leader can reach."""
    leader = cluster.leader()
    if leader is None:
        return []
    join_requests = cluster.broker(leader).leadership.membership.join_requests
    return sorted(entry.id for entry in join_requests.entries if join_requests.find_unreachable_from(entry.id) is None)


def add(cluster: SimCluster, *names: str) -> None:
    """Start new brokers and add them, as an operator does with ``tq cluster add``."""
    for name in names:
        cluster.add_host(name)
        cluster.start(name)
    cluster.run_until(lambda: newcomers(cluster) == sorted(names), 5_000, f"{names} wait")
    for name in names:
        change(cluster, "add", name)


def voters(cluster: SimCluster) -> tuple[str, ...]:
    leader = cluster.leader()
    return () if leader is None else cluster.broker(leader).node.membership.voters


def shown(cluster: SimCluster, name: str) -> dict[str, Any]:
    status: dict[str, Any] = ScriptClient(cluster, name).call(m.ClusterStatus).status
    return status
