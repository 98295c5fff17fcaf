"""A simulated process's timers end with that process."""

import pytest

from tq.sim.cluster import SimCluster
from tq.sim.disk import SimDisk
from tq.sim.host import SyncedEntries


@pytest.mark.parametrize("end_process", [SimCluster.kill, SimCluster.lose_power])
def test_sync_of_an_ended_process_does_not_finish_in_the_next_one(end_process):
    """The next process has an empty disk, so it has no Raft node to which the sync could belong."""
    cluster = SimCluster(1)
    for host in cluster.hosts.values():
        host.sync_ms = (5, 5)
    cluster.start_all()
    host = cluster.hosts["n3"]
    cluster.run_until(lambda: host.sync_due_ms > cluster.now_ms, 10_000, "a sync in progress")
    end_process(cluster, "n3")
    host.disk, host.synced_entries = SimDisk(), SyncedEntries()
    cluster.start("n3")
    assert host.node is None

    cluster.run(10)
    assert host.is_up
