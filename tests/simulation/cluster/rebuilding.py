"""Disk loss and rebuilding of simulated nodes."""

from typing import Any

import pytest

from tests.simulation.cluster.scripting import ScriptClient
from tq.broker.offline import rebuild
from tq.errors import ConfigError, NotLeader
from tq.protocol import messages as m
from tq.sim.cluster import SimCluster
from tq.sim.disk import SimDisk
from tq.sim.host import SyncedEntries
from tq.store.memory import MemoryStore


def lose_disk(cluster: SimCluster, name: str) -> tuple[SimDisk, MemoryStore]:
    """Kill ``name``, give it an empty disk, and return its old disk and store."""
    host = cluster.hosts[name]
    if host.is_up:
        host.kill()
    lost = host.disk, host.store
    host.disk = SimDisk()
    host.store = MemoryStore(host.disk.step)
    host.synced_entries = SyncedEntries()
    return lost


def replace(cluster: SimCluster, script_client: ScriptClient, name: str, incarnation: bytes | None) -> Any:
    """Request a node replacement, retrying like a client until there is a response."""
    for _ in range(50):
        try:
            return script_client.call(m.ChangeCluster, "replace", {"node": name, "incarnation": incarnation}).answer
        except NotLeader:
            cluster.run(100)
    pytest.fail("never answered")


def rebuilt(cluster: SimCluster, script_client: ScriptClient, name: str) -> None:
    """Rebuild a node, as an operator does with ``tq cluster rebuild``."""
    host = cluster.hosts[name]
    assert replace(cluster, script_client, name, None) == {}
    incarnation, _ = rebuild.begin(host.disk, host.random.fork(), name)
    with pytest.raises(ConfigError, match="being rebuilt"):
        host.start()
    host.disk.unlock()
    answer = replace(cluster, script_client, name, incarnation)
    assert replace(cluster, script_client, name, incarnation) == answer
    rebuild.finish(host.disk, answer["cluster"], answer["members"], answer["index"])
    cluster.start(name)
