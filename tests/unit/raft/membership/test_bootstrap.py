import itertools
from contextlib import suppress

import attrs
import pytest

from tests.unit.raft.membership.forming_group import IDS, PAIRS, Group, restored
from tests.unit.raft.membership.placement import place
from tq.errors import ConfigError, DataDamaged, StorageFailed
from tq.raft.log.damage_messages import KEEP_DIRECTORY_ADVICE, describe_cluster_mismatch, describe_replaced_directory
from tq.raft.log.recovery import has_journal
from tq.raft.log.voter_lists import load
from tq.raft.membership.bootstrap import FILE_NAME, Identity
from tq.raft.transport.frames import OUTDATED, REMOVED
from tq.raft.transport.peer_connection import Rejection
from tq.sim.disk import PowerLoss, SimDisk
from tq.sim.random import SeededRandom


def test_single_node_bootstraps_immediately() -> None:
    group = Group(["n1"])
    first = group.nodes["n1"].build_ident()
    assert first.cluster_id is not None
    assert group.restart("n1").build_ident() == first


@pytest.mark.parametrize("order", list(itertools.permutations(PAIRS)))
def test_cluster_id_is_independent_of_contact_order(order: list[tuple[str, str]]) -> None:
    group = Group()
    for one, other in order * 2:
        assert group.meet(one, other) == (None, None)
    for one, other in order:
        group.meet(one, other)
    assert {node.cluster_id for node in group.nodes.values()} == {group.nodes["n1"].cluster_id}
    assert all(node.is_formed for node in group.nodes.values())


def test_bootstrap_needs_two_rounds_with_all_nodes() -> None:
    group = Group()
    n1 = group.nodes["n1"]
    group.meet("n1", "n2")
    assert n1.awaited_peers == ["n3"]
    assert n1.cluster_id is None
    group.meet("n1", "n3")  # n1 has promised, but n2 and n3 have not connected.
    assert n1.cluster_id is not None
    assert not n1.is_formed
    assert n1.awaited_peers == ["n2", "n3"]
    group.meet("n2", "n3")
    assert n1.awaited_peers == ["n2", "n3"]
    group.meet("n1", "n2")
    group.meet("n1", "n3")
    assert n1.is_formed


def test_promise_and_bootstrap_survive_restarts() -> None:
    group = Group()
    group.meet("n1", "n2")
    group.meet("n1", "n3")
    promised = group.nodes["n1"].cluster_id
    for id in IDS:
        group.restart(id)
    assert group.nodes["n1"].cluster_id == promised
    group.meet("n2", "n3")
    group.meet("n2", "n1")
    group.meet("n3", "n1")
    assert group.meet("n1", "n2") == (None, None)
    assert group.meet("n1", "n3") == (None, None)
    assert group.nodes["n1"].is_formed
    assert group.restart("n1").is_formed
    assert group.nodes["n1"].cluster_id == promised


@pytest.mark.parametrize("meetings", range(1, 12))
def test_lost_disk_is_detected_once_voting_is_possible(meetings: int) -> None:
    """A node that is wiped after this point is rejected by both peers, so two clusters cannot form."""
    for wiped in IDS:
        group = Group()
        for one, other in (PAIRS * 4)[:meetings]:
            group.meet(one, other)
        voters = [id for id in IDS if group.nodes[id].is_formed]
        if not voters:
            continue
        group.disks[wiped] = SimDisk()
        group.nodes[wiped] = group.open(wiped)
        for _ in range(3):
            for one, other in PAIRS:
                rejection = group.meet(one, other)
                if wiped in (one, other):
                    assert (rejection[1] if one == wiped else rejection[0]) == Rejection(
                        f"{describe_replaced_directory(wiped)}. {KEEP_DIRECTORY_ADVICE}", OUTDATED
                    )
        assert not group.nodes[wiped].is_formed
        assert {group.nodes[id].cluster_id for id in IDS if id != wiped} == {
            group.nodes[voters[0]].cluster_id or b""
        } or (wiped in voters)


def test_nodes_of_different_clusters_reject_each_other() -> None:
    one, two = Group(["n1", "n2"]), Group(["n1", "n2"])
    two.random = SeededRandom(2)
    one.meet("n1", "n2")
    one.meet("n1", "n2")
    two.disks = {id: SimDisk() for id in two.ids}
    two.nodes = {id: two.open(id) for id in two.ids}
    two.meet("n1", "n2")
    rejection = one.nodes["n1"].validate_peer(two.nodes["n2"].build_ident())
    assert rejection == Rejection(describe_cluster_mismatch("n2", "n1"))


def test_unlisted_or_duplicate_name_is_rejected() -> None:
    group = Group()
    ident = group.nodes["n2"].build_ident()
    n1 = group.nodes["n1"]
    assert "not in cluster.peers" in str(n1.validate_peer(attrs.evolve(ident, node_id="n9")))
    assert "same node.id" in str(n1.validate_peer(attrs.evolve(ident, node_id="n1")))
    assert "no incarnation" in str(n1.validate_peer(attrs.evolve(ident, incarnation=None)))
    assert n1.awaited_peers == ["n2", "n3"]


def test_directory_of_another_node_is_rejected() -> None:
    group = Group()
    group.disks["n2"] = group.disks["n1"]
    with pytest.raises(ConfigError, match=r'node.id is "n2".*"n1"'):
        group.open("n2")


def test_peer_list_change_is_ignored_after_bootstrap() -> None:
    group = Group(["n1", "n2"])
    group.meet("n1", "n2")
    group.meet("n1", "n2")
    group.ids = ["n1", "n2", "n4"]
    group.nodes["n1"] = group.open("n1")
    assert group.nodes["n1"].is_formed
    group.disks["n4"] = SimDisk()
    group.nodes["n4"] = group.open("n4")
    n1, n2, n4 = group.nodes["n1"], group.nodes["n2"].build_ident(), group.nodes["n4"].build_ident()
    assert n1.validate_peer(n4) is None, "it may wait to be added"
    assert "has data of another cluster" in str(n1.validate_peer(attrs.evolve(n4, cluster_id=b"c" * 16)))
    removed = attrs.evolve(n4, cluster_id=n2.cluster_id)
    suspected = n1.validate_peer(removed)
    n1.is_peer_removed = lambda name, _index: name == "n4"
    confirmed = n1.validate_peer(removed)
    assert suspected is not None
    assert confirmed is not None
    assert (suspected.code, confirmed.code) == (OUTDATED, REMOVED)
    group.ids = ["n1", "n4"]
    group.disks["n1"] = SimDisk()
    group.nodes["n1"], group.nodes["n4"] = group.open("n1"), group.open("n4")
    group.meet("n1", "n4")
    group.ids = ["n1", "n2", "n4"]
    with pytest.raises(ConfigError, match="n1, n4 are about to form the cluster"):
        group.open("n1")


def test_lost_or_corrupt_identity_is_fatal() -> None:
    group = Group(["n1"])
    disk = group.disks["n1"]
    file = disk.open(FILE_NAME)
    file.truncate(file.size() - 1)
    with pytest.raises(DataDamaged, match="checksum"):
        group.open("n1")
    disk.remove(FILE_NAME)
    with pytest.raises(DataDamaged, match="missing"):
        group.open("n1", has_journal=True)


@pytest.mark.parametrize("ids", [["n1"], IDS], ids=["alone", "of three"])
def test_node_with_lost_log_does_not_start(ids: list[str]) -> None:
    group = Group(ids)
    for one, other in [pair for pair in PAIRS * 3 if set(pair) <= set(ids)]:
        group.meet(one, other)
    group.restart("n1")  # a crash between the two steps, before any promise
    group.nodes["n1"].mark_log_created()
    with pytest.raises(DataDamaged, match=r"raft/ is missing or empty.*tq cluster rebuild.*restore a backup"):
        group.restart("n1")
    assert group.open("n1", has_journal=True).is_formed


def test_empty_directory_is_not_a_log() -> None:
    disk = SimDisk()
    disk.make_directory("raft")
    assert not has_journal(disk)


def test_later_admission_is_accepted_until_log_decides() -> None:
    group = Group()
    for one, other in PAIRS * 3:
        group.meet(one, other)
    n1 = group.nodes["n1"]
    founder = group.nodes["n2"].build_ident()
    lost = attrs.evolve(founder, incarnation=b"x" * 16)
    rebuilt = attrs.evolve(lost, admitted_index=9)
    assert (n1.validate_peer(founder), n1.validate_peer(rebuilt)) == (None, None)
    assert "`tq cluster rebuild`" in str(n1.validate_peer(lost))
    requests: list[tuple[str, bytes, int]] = []

    def refusal(name: str, incarnation: bytes, index: int) -> str | None:
        requests.append((name, incarnation, index))
        return "rebuilt" if incarnation == founder.incarnation else None

    n1.check_incarnation = refusal
    assert (n1.validate_peer(founder), n1.validate_peer(rebuilt)) == (
        Rejection(f"rebuilt. {KEEP_DIRECTORY_ADVICE}", OUTDATED),
        None,
    )
    assert requests[1] == ("n2", b"x" * 16, 9)
    assert n1.should_disconnect(founder)
    assert not n1.should_disconnect(rebuilt)
    assert "another cluster" in str(n1.validate_peer(attrs.evolve(rebuilt, cluster_id=b"o" * 16)))


def test_disk_failure_stops_node_before_handshake() -> None:
    disk = SimDisk()
    disk.fail_sync()
    with pytest.raises(StorageFailed):
        Identity(disk, SeededRandom(1), node_id="n1", peers=IDS, has_journal=False)


def test_bootstrap_survives_power_loss_at_any_step() -> None:
    """The cluster either forms with the same id or has not formed yet. An announced incarnation never changes."""
    for seed in range(30):
        group = Group(["n1", "n2"])
        group.random = SeededRandom(seed)
        incarnations = {id: node.build_ident().incarnation for id, node in group.nodes.items()}
        for _ in range(3):
            group.restart("n1")
            group.meet("n1", "n2")
            group.restart("n2")
        group.meet("n1", "n2")
        group.meet("n1", "n2")
        assert group.nodes["n1"].is_formed
        assert {id: node.build_ident().incarnation for id, node in group.nodes.items()} == incarnations
        assert group.nodes["n1"].cluster_id == group.nodes["n2"].cluster_id is not None


# ---- bootstrap with a restored directory ---------------------------------------------------------------


@pytest.mark.parametrize("order", list(itertools.permutations(PAIRS)))
def test_restored_node_promises_last_and_others_join(order: list[tuple[str, str]]) -> None:
    group = restored("n1")
    n1 = group.nodes["n1"]
    for one, other in order * 6:
        assert group.meet(one, other) == (None, None)
        if n1.cluster_id is not None:
            assert all(group.nodes[id].is_joiner for id in ("n2", "n3"))
    assert all(node.is_formed and node.is_joiner for node in group.nodes.values())
    assert {node.build_ident().admitted_index for node in group.nodes.values()} == {1_000}
    voters = load(group.disks["n1"])
    assert voters is not None
    assert (voters.index, voters.voters) == (1_000, ("n1", "n2", "n3"))
    assert load(group.disks["n2"]) is None, "it comes with the state"


def test_restored_node_does_not_wait_for_old_cluster() -> None:
    group = restored("n1")
    group.ids = [*IDS, "n4"]
    with pytest.raises(ConfigError, match=r"lists 4 nodes.*1, 3, 5 or 7.*`tq cluster add`"):
        group.open("n1", has_journal=True)
    group.ids = IDS
    assert group.open("n1", has_journal=True).awaited_peers == ["n2", "n3"]


def test_old_version_cannot_bootstrap_restored_cluster() -> None:
    """An old version promises as usual but omits the restore entry."""
    group = restored("n1")
    n1, n2 = group.nodes["n1"], group.nodes["n2"]
    for _ in range(5):
        group.meet("n1", "n3")
        n3 = group.nodes["n3"].build_ident()
        n2.validate_peer(n3)
        n2.validate_peer(attrs.evolve(n1.build_ident(), admitted_index=0))
        old = attrs.evolve(n2.build_ident(), admitted_index=0)
        group.nodes["n3"].validate_peer(old)
        rejection = n1.validate_peer(old)
    assert "its version of tq is too old" in str(rejection)
    assert n1.cluster_id is None
    assert not any(node.is_formed for node in group.nodes.values())


def test_two_restored_nodes_conflict() -> None:
    group = restored("n1", "n2")
    for _ in range(3):
        assert all(
            "n1 and n2 were both restored" in str(rejection) or "n2 and n1 were" in str(rejection)
            for rejection in group.meet("n1", "n2")
        )
        group.meet("n1", "n3")
        assert "were both restored" in str(group.meet("n2", "n3")[1])
    assert not any(node.cluster_id for node in group.nodes.values())
    group.disks["n2"] = SimDisk()
    group.nodes["n2"] = group.open("n2")
    for one, other in PAIRS * 4:
        assert group.meet(one, other) == (None, None)
    assert all(node.is_formed for node in group.nodes.values())


# ---- New nodes ----
# Tests that a node that is waiting to be added never bootstraps its own cluster.

CLUSTER = b"c" * 16


def test_waiting_node_never_bootstraps() -> None:
    """The first node's disk may just be unmounted."""
    group = Group()
    group.nodes["n2"].wait_for_cluster(CLUSTER)
    group.restart("n2")
    for one, other in PAIRS * 4:
        group.meet(one, other)
    assert group.nodes["n2"].is_waiting_to_join
    assert not any(node.is_formed for node in group.nodes.values())


def test_admission_happens_once_and_survives_restarts() -> None:
    group = Group()
    node = group.nodes["n2"]
    node.wait_for_cluster(CLUSTER)
    node.join_cluster(b"d" * 16, place(group, "n2"), 7)
    node.join_cluster(CLUSTER, place(group, "n1"), 7)
    assert not node.is_formed, "of another cluster, and of another directory"
    node.join_cluster(CLUSTER, place(group, "n2"), 7)
    assert (node.is_formed, node.is_joiner, node.cluster_id) == (True, True, CLUSTER)
    ident = group.restart("n2").build_ident()
    assert (ident.cluster_id, ident.admitted_index) == (CLUSTER, 7)
    assert load(group.disks["n2"]) == place(group, "n2")


@pytest.mark.parametrize("steps", range(12))
def test_admission_survives_power_loss(steps: int) -> None:
    group = Group()
    group.nodes["n2"].wait_for_cluster(CLUSTER)
    voters = place(group, "n2")
    disk = group.disks["n2"]
    disk.stop_at(disk.steps + steps)
    with suppress(PowerLoss):
        group.nodes["n2"].join_cluster(CLUSTER, voters, 7)
    disk.stop_at(None)
    node = group.restart("n2")
    node.join_cluster(CLUSTER, voters, 7)
    assert node.is_formed
