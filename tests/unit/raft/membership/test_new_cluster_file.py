"""The file ``new-cluster`` permits one founding, and does not obstruct a restore."""

from contextlib import suppress

import pytest

from tests.unit.raft.membership.forming_group import IDS, PAIRS, Group
from tests.unit.raft.membership.placement import place
from tq.broker.offline import restore
from tq.errors import ConfigError
from tq.raft.membership.bootstrap import Identity
from tq.raft.transport.peer_connection import Ident
from tq.sim.disk import PowerLoss, SimDisk
from tq.sim.random import SeededRandom

FILE = "new-cluster"
CLUSTER = b"c" * 16


def permit(disk: SimDisk) -> SimDisk:
    disk.open(FILE, create=True).close()
    disk.sync_directory()
    return disk


def start(disk: SimDisk, id: str, peers: list[str]) -> Identity:
    return Identity(disk, SeededRandom(1), node_id=id, peers=peers, has_journal=False, may_bootstrap=False)


def start_group(permitted: list[str]) -> Group:
    group = Group()
    for id, disk in group.disks.items():
        group.nodes[id] = start(permit(disk) if id in permitted else disk, id, IDS)
    for one, other in PAIRS * 6:
        group.meet(one, other)
    return group


@pytest.mark.parametrize(("permitted", "is_formed"), [(IDS, True), (IDS[:2], False), ([], False)])
def test_cluster_forms_only_if_every_node_has_the_file(permitted: list[str], is_formed: bool) -> None:
    group = start_group(permitted)
    for id, disk in group.disks.items():
        disk.power_loss(group.random)
        assert group.nodes[id].is_formed == is_formed
        assert disk.exists(FILE) == (id in permitted and not is_formed)


@pytest.mark.parametrize("steps", range(1, 20))
def test_node_founds_one_cluster_despite_a_power_loss(steps: int) -> None:
    disk, random = permit(SimDisk()), SeededRandom(steps)
    disk.stop_at(disk.steps + steps)
    with suppress(PowerLoss):
        start(disk, "n1", [])
    disk.stop_at(None)
    disk.power_loss(random)
    assert start(disk, "n1", []).is_formed
    disk.power_loss(random)
    disk.remove("identity")
    with pytest.raises(ConfigError, match=r"cluster\.bootstrap"):
        start(disk, "n1", [])


def test_joining_deletes_the_file() -> None:
    group = start_group(["n1"])
    group.nodes["n2"] = start(permit(group.disks["n2"]), "n2", IDS)
    cluster_id = group.nodes["n1"].cluster_id
    group.nodes["n2"].join_cluster(cluster_id, place(group, "n2"), 7)
    assert not group.disks["n2"].exists(FILE)


@pytest.mark.parametrize("state", ["installed", "started", "contacted"])
def test_restore_accepts_a_node_without_a_cluster_and_deletes_the_file(state: str) -> None:
    disk, random = permit(SimDisk()), SeededRandom(1)
    if state != "installed":
        node = start(disk, "n1", IDS)
    if state == "contacted":
        node.validate_peer(Ident(CLUSTER, "n4", b"4" * 16, "", admitted_index=9))
    restore.begin(disk, random, "n1")
    restore.finish(disk, random, 1_000)
    disk.power_loss(random)
    assert not disk.exists(FILE)
    assert Identity(disk, random, node_id="n1", peers=[], has_journal=True, may_bootstrap=False).is_formed


@pytest.mark.parametrize("is_member", [True, False], ids=["member", "data without a membership"])
def test_file_never_permits_a_restore_to_overwrite_a_node(is_member: bool) -> None:
    disk = permit(start_group(IDS if is_member else []).disks["n1"])
    if not is_member:
        disk.make_directory("store")
    with pytest.raises(ConfigError, match="not empty"):
        restore.begin(disk, SeededRandom(1), "n1")
