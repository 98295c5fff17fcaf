"""Every node reports the cluster-wide numbers of workers and leases."""

from __future__ import annotations

from tests.simulation.cluster.test_cluster_scripts import Talk, leader_and_followers
from tq.protocol import messages as m
from tq.sim.cluster import SimCluster


def test_a_follower_counts_the_same_workers_and_leases_as_the_leader() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    leader, *_ = leader_and_followers(cluster)
    talk = Talk(cluster, leader)
    talk.submit(1)
    session = talk.register()
    talk.call(m.ClaimTask, session, 1, [], 1, 0)
    cluster.run(500)
    for name in cluster.hosts:
        stats = Talk(cluster, name).call(m.Stats).stats
        assert (stats["workers"], stats["leases"]) == (1, 1), name
