"""Every node reports the cluster-wide numbers of workers and leases."""

from tests.simulation.cluster.scripting import ScriptClient, leader_and_followers
from tq.protocol import messages as m
from tq.sim.cluster import SimCluster


def test_a_follower_counts_the_same_workers_and_leases_as_the_leader() -> None:
    cluster = SimCluster(1)
    cluster.start_all()
    leader, *_ = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, leader)
    script_client.submit(1)
    session = script_client.register()
    script_client.call(m.ClaimTask, session, 1, [], 1, 0)
    cluster.run(500)
    for name in cluster.hosts:
        stats = ScriptClient(cluster, name).call(m.Stats).stats
        assert (stats["workers"], stats["leases"]) == (1, 1), name
