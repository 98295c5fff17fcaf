"""Tests that a node that is waiting to be added never bootstraps its own cluster."""

from contextlib import suppress

import pytest

from tests.unit.raft.membership.forming_group import PAIRS, Group
from tests.unit.raft.membership.placement import place
from tq.raft.log.voter_lists import load
from tq.sim.disk import PowerLoss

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
