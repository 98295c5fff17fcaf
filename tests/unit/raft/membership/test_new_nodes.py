"""A node that is to be added to a cluster waits, and founds no other."""

from __future__ import annotations

from contextlib import suppress

import pytest

from tests.unit.raft.membership.test_bootstrap import PAIRS, Group
from tq.raft.log.voter_lists import Admission, Voters, load
from tq.sim.disk import PowerLoss

CLUSTER = b"c" * 16


def place(group: Group, name: str) -> Voters:
    """The list of a cluster of n9 that has admitted ``name``."""
    seats = {"n9": Admission(b"9" * 16, 0), name: Admission(group.nodes[name].ident().incarnation or b"", 7)}
    return Voters(7, ("n9",), seats)


def test_who_waits_for_a_cluster_founds_no_other_not_even_after_a_restart() -> None:
    """The disk of the first node may only not be mounted."""
    group = Group()
    group.nodes["n2"].wait_for(CLUSTER)
    group.restart("n2")
    for one, other in PAIRS * 4:
        group.meet(one, other)
    assert group.nodes["n2"].waits_to_be_added
    assert not any(node.is_formed for node in group.nodes.values())


def test_its_place_is_taken_once_and_outlives_restarts() -> None:
    group = Group()
    node = group.nodes["n2"]
    node.wait_for(CLUSTER)
    node.take_place(b"d" * 16, place(group, "n2"), 7)
    node.take_place(CLUSTER, place(group, "n1"), 7)
    assert not node.is_formed, "of another cluster, and of another directory"
    node.take_place(CLUSTER, place(group, "n2"), 7)
    assert (node.is_formed, node.joins, node.cluster_id) == (True, True, CLUSTER)
    ident = group.restart("n2").ident()
    assert (ident.cluster_id, ident.admitted_index) == (CLUSTER, 7)
    assert load(group.disks["n2"]) == place(group, "n2")


@pytest.mark.parametrize("steps", range(12))
def test_the_power_may_go_while_it_takes_its_place(steps: int) -> None:
    group = Group()
    group.nodes["n2"].wait_for(CLUSTER)
    voters = place(group, "n2")
    disk = group.disks["n2"]
    disk.stop_at(disk.steps + steps)
    with suppress(PowerLoss):
        group.nodes["n2"].take_place(CLUSTER, voters, 7)
    disk.stop_at(None)
    node = group.restart("n2")
    node.take_place(CLUSTER, voters, 7)
    assert node.is_formed
