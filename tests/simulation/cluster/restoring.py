"""Backup and restore of a simulated cluster."""

from typing import Any

from tests.simulation.cluster.scripting import ScriptClient, started
from tests.unit.broker.rig import complete
from tq.broker.offline import restore as offline_restore
from tq.raft.commit_queue import Entry
from tq.sim.cluster import START_WALL_MS, SimCluster
from tq.sim.host import Host
from tq.store.memory import MemoryStore


def copied(store: MemoryStore) -> tuple[bytes, int]:
    """Return a backup of ``store`` and its log index."""
    copy = store.copy()
    pieces = []
    while piece := copy.read():
        pieces.append(piece)
    copy.close()
    return b"".join(pieces), copy.applied_index


def restore(host: Host, state: bytes, index: int) -> int:
    offline_restore.begin(host.disk, host.random.fork(), host.name)
    intake = host.store.intake()
    intake.write(state)
    intake.finish(index)
    host.store.adopt(intake)
    begins = offline_restore.prepare_new_cluster(host.store, host.clock.wall_ms())
    offline_restore.finish(host.disk, host.random.fork(), begins)
    return begins


def backed_up() -> tuple[bytes, int, list[Any]]:
    """Back up a completed, a running and a pending task. Return the state, its index and the old workers' grants."""
    old = started(7)
    script_client = ScriptClient(old, old.elect())
    script_client.submit(1, 2, 3)
    session = script_client.register()
    grants = script_client.claim(session, n=2)
    assert script_client.report(session, complete(grants[0])) == [0]
    old.run(500)
    return *copied(old.hosts[old.elect()].store), [session, grants]


def restored(size: int = 3, seed: int = 2) -> tuple[SimCluster, list[Any]]:
    """Return a cluster with one restored node and empty peers, and the old workers' grants."""
    state, index, grants = backed_up()
    cluster = SimCluster(seed, size)
    begins = restore(cluster.hosts["n1"], state, index)
    assert begins >= START_WALL_MS * 1000
    cluster.committed.last_index = begins
    cluster.committed.entries[1] = Entry(1, 0, b"")  # Every empty log starts with this entry
    return cluster, grants
