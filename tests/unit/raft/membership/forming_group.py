"""A group of nodes that is forming a cluster."""

import pytest

from tq.errors import ConfigError
from tq.raft.membership.bootstrap import Identity, begin_restoring, finish_restoring
from tq.raft.transport.peer_connection import Rejection
from tq.sim.disk import SimDisk
from tq.sim.random import SeededRandom

IDS = ["n1", "n2", "n3"]
PAIRS = [("n1", "n2"), ("n1", "n3"), ("n2", "n3")]


class Group:
    """Nodes with simulated disks that contact each other only through ``meet``."""

    def __init__(self, ids: list[str] = IDS) -> None:
        self.ids = ids
        self.disks = {id: SimDisk() for id in ids}
        self.random = SeededRandom(1)
        self.nodes = {id: self.open(id) for id in ids}

    def open(self, id: str, has_journal: bool = False) -> Identity:
        return Identity(self.disks[id], self.random, node_id=id, peers=self.ids, has_journal=has_journal)

    def restart(self, id: str) -> Identity:
        self.disks[id].power_loss(self.random)
        self.nodes[id] = self.open(id)
        return self.nodes[id]

    def meet(self, one: str, other: str) -> tuple[Rejection | None, Rejection | None]:
        """Let two nodes check each other's identity, and return both results."""
        first, second = self.nodes[one], self.nodes[other]
        first_ident, second_ident = first.build_ident(), second.build_ident()
        return first.validate_peer(second_ident), second.validate_peer(first_ident)


def restored(*ids: str) -> Group:
    """Create restored directories for the given nodes. The other nodes are empty."""
    group = Group()
    for id in ids:
        group.disks[id] = SimDisk()
        begin_restoring(group.disks[id], group.random, id)
        with pytest.raises(ConfigError, match=r"interrupted.*`tq restore`"):
            group.open(id, has_journal=True)
        group.disks[id].make_directory("raft")
        finish_restoring(group.disks[id], 1_000)
        group.nodes[id] = group.open(id, has_journal=True)
    return group
