"""An empty node founds no second cluster, and a node whose peers belong to another cluster has a conflict."""

from contextlib import suppress

import pytest

from tests.unit.raft.membership.forming_group import IDS, PAIRS, Group, restored
from tests.unit.raft.membership.placement import place
from tq.errors import ConfigError, DataDamaged
from tq.raft.membership.bootstrap import Identity
from tq.raft.membership.other_clusters import FILE_NAME
from tq.raft.transport.peer_connection import Ident
from tq.sim.disk import PowerLoss, SimDisk
from tq.sim.random import SeededRandom

CLUSTER = b"c" * 16
SURVIVOR = Ident(CLUSTER, "n4", b"4" * 16, "", admitted_index=9)


def formed(group: Group) -> list[str]:
    """Let all nodes meet until nothing changes, and return those that are formed."""
    for one, other in PAIRS * 6:
        group.meet(one, other)
    return [id for id, node in group.nodes.items() if node.is_formed]


def reopen(group: Group, id: str, **options: bool) -> Identity:
    group.nodes[id] = Identity(group.disks[id], group.random, node_id=id, peers=group.ids, has_journal=False, **options)
    return group.nodes[id]


@pytest.mark.parametrize("name", ["n4", "n1"], ids=["added later", "founder that then lost its disk"])
def test_one_contact_prevents_founding_even_after_a_restart(name: str) -> None:
    group = Group()
    assert group.nodes["n2"].validate_peer(Ident(CLUSTER, name, b"4" * 16, "")) is None
    group.restart("n2")
    assert formed(group) == []
    assert name in str(group.nodes["n2"].bootstrap_obstacle)


@pytest.mark.parametrize("meetings", range(8))
def test_a_contact_during_founding_stops_every_node_that_is_not_formed_yet(meetings: int) -> None:
    for name in IDS:
        group = Group()
        for one, other in (PAIRS * 3)[:meetings]:
            group.meet(one, other)
        was_formed = group.nodes[name].is_formed
        group.nodes[name].validate_peer(SURVIVOR)
        assert (name in formed(group)) == was_formed


@pytest.mark.parametrize("steps", range(1, 14))
def test_a_promise_is_withdrawn_despite_a_power_loss(steps: int) -> None:
    group = Group()
    group.meet("n1", "n2")
    group.meet("n1", "n3")
    disk = group.disks["n1"]
    disk.stop_at(disk.steps + steps)
    with suppress(PowerLoss):
        group.nodes["n1"].validate_peer(SURVIVOR)
    disk.stop_at(None)
    group.restart("n1")
    assert (formed(group) == []) == disk.exists(FILE_NAME)


def test_founder_that_receives_the_cluster_id_early_still_forms() -> None:
    group = Group()
    for one, other in [("n1", "n2"), ("n1", "n3"), ("n1", "n2")]:
        group.meet(one, other)
    assert group.restart("n2").bootstrap_obstacle is None
    assert formed(group) == IDS
    assert not group.disks["n2"].exists(FILE_NAME)


def test_nothing_is_promised_until_members_have_had_time_to_connect() -> None:
    group = Group()
    node = reopen(group, "n1", delays_bootstrap=True)
    assert formed(group) == []
    node.end_bootstrap_delay()
    assert formed(group) == IDS


def test_one_node_that_may_not_bootstrap_prevents_founding_but_can_be_added() -> None:
    group = Group()
    node = reopen(group, "n2", may_bootstrap=False)
    assert formed(group) == []
    assert "cluster.bootstrap" in str(node.bootstrap_obstacle)
    node.join_cluster(CLUSTER, place(group, "n2"), 7)
    assert node.is_formed


def test_a_single_node_that_may_not_bootstrap_starts_only_with_data() -> None:
    disk = SimDisk()
    with pytest.raises(ConfigError, match=r"cluster\.bootstrap"):
        Identity(disk, SeededRandom(1), node_id="n1", peers=[], has_journal=False, may_bootstrap=False)
    assert disk.list() == []
    assert reopen(Group(["n1"]), "n1", may_bootstrap=False).is_formed


def test_a_contacted_node_does_not_start_as_a_single_node() -> None:
    group = Group()
    group.nodes["n1"].validate_peer(SURVIVOR)
    group.ids = ["n1"]
    with pytest.raises(ConfigError, match="n4"):
        group.restart("n1")


def test_a_restore_overrides_the_setting_and_an_earlier_contact() -> None:
    group = restored("n1")
    group.nodes["n2"].validate_peer(SURVIVOR)
    for id in IDS:
        reopen(group, id, may_bootstrap=False)
    assert formed(group) == IDS


@pytest.mark.parametrize("name", ["n1", "n2"], ids=["restored", "empty"])
def test_a_restore_waits_while_the_old_cluster_is_running(name: str) -> None:
    group = restored("n1")
    group.nodes[name].validate_peer(SURVIVOR)
    assert formed(group) == []
    assert "n4" in str(group.nodes[name].bootstrap_obstacle)
    group.restart(name)
    assert formed(group) == IDS


def test_a_corrupt_record_of_a_contact_stops_the_node() -> None:
    group = Group()
    group.nodes["n1"].validate_peer(SURVIVOR)
    group.disks["n1"].open(FILE_NAME).append(b"x")
    with pytest.raises(DataDamaged, match=FILE_NAME):
        group.open("n1")


def tried_alone(name: str, peers: list[str]) -> Group:
    """Return a node that formed a cluster alone and was then configured with ``peers``."""
    group = Group([name])
    group.ids = peers
    group.restart(name)
    return group


@pytest.mark.parametrize("name", ["n4", "n3"], ids=["new name", "name of a member"])
def test_a_rejection_by_another_cluster_is_a_conflict_until_that_peer_is_empty(name: str) -> None:
    cluster, group = Group(), tried_alone(name, [*IDS, "n4"])
    formed(cluster)
    node = group.nodes[name]
    node.on_rejected_by("n1", str(cluster.nodes["n1"].validate_peer(node.build_ident())))
    node = group.restart(name)
    assert node.find_conflicting_peers([name]) == ["n1"]
    node.validate_peer(Ident(None, "n1", b"1" * 16, ""))
    assert node.find_conflicting_peers([name]) == []


def test_a_conflict_ends_when_the_peer_is_no_longer_configured() -> None:
    group = tried_alone("n1", ["n1", "n2", "n4"])
    group.nodes["n1"].validate_peer(SURVIVOR)
    assert group.nodes["n1"].find_conflicting_peers(["n1"]) == ["n4"]
    group.ids = IDS
    assert group.restart("n1").find_conflicting_peers(["n1"]) == []


def test_the_rejection_of_a_released_version_is_recognized_and_other_rejections_are_not() -> None:
    node = tried_alone("n1", IDS).nodes["n1"]
    node.on_rejected_by("n2", "n1 is not in cluster.peers of n2")
    node.on_rejected_by("n2", "n1 belongs to another cluster than the one that n2 waits for")
    node.on_rejected_by("n3", "n1 has data of another cluster: give it an empty data directory")
    assert node.find_conflicting_peers(["n1"]) == ["n3"]


def test_a_cluster_of_three_has_a_conflict_only_with_three_foreign_peers() -> None:
    group = Group()
    formed(group)
    group.ids = [*IDS, "n4", "n5", "n6", "n7"]
    node = group.restart("n1")
    for name in ("n2", "n4", "n5", "n6"):
        assert node.find_conflicting_peers(IDS) == []
        node.validate_peer(Ident(CLUSTER, name, b"4" * 16, ""))
    assert node.find_conflicting_peers(IDS) == ["n4", "n5", "n6"]
