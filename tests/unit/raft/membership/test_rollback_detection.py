"""An older copy of a data directory is told from the latest one, whatever was done with it."""

from __future__ import annotations

import copy

import attrs
import pytest

from tq.errors import DataDamaged, StorageFailed
from tq.raft.log.damage_messages import describe_outdated_copy
from tq.raft.membership.bootstrap import Identity
from tq.raft.membership.rollback_detection import FILE_NAME, RollbackDetector
from tq.raft.transport.frames import OUTDATED
from tq.raft.transport.peer_connection import Rejection
from tq.raft.transport.rollback_tokens import TOKENS_MAX, RollbackTokens
from tq.sim.disk import PowerLoss, SimDisk
from tq.sim.random import SeededRandom

IDS = ["n1", "n2", "n3"]
RANDOM = SeededRandom(1)
OLDER_COPY = Rejection(describe_outdated_copy("n2"), OUTDATED)


class Group:
    """n1, n2 and n3, formed."""

    def __init__(self) -> None:
        self.disks = {id: SimDisk() for id in IDS}
        self.nodes = {id: self.start(id) for id in IDS}
        for _ in range(3):
            for one in IDS:
                for other in IDS:
                    if one != other:
                        assert self.nodes[one].validate_peer(self.nodes[other].build_ident()) is None
        assert all(node.is_formed for node in self.nodes.values())

    def start(self, id: str) -> Identity:
        return Identity(self.disks[id], RANDOM, node_id=id, peers=IDS, has_journal=False)

    def restart(self, id: str) -> None:
        self.nodes[id] = self.start(id)

    def copy(self, id: str) -> SimDisk:
        return copy.deepcopy(self.disks[id])

    def n3_says(self) -> Rejection | None:
        """Of n2."""
        return self.nodes["n3"].validate_peer(self.nodes["n2"].build_ident())


@pytest.fixture
def group() -> Group:
    return Group()


def test_a_directory_that_goes_on_is_heard(group: Group) -> None:
    for times in (1, 2, TOKENS_MAX - 1, TOKENS_MAX, 3 * TOKENS_MAX):
        for _ in range(times):
            group.restart("n2")
        assert group.n3_says() is None
        group.restart("n3")
        assert group.n3_says() is None


@pytest.mark.parametrize("starts", [1, 2, 5])
def test_an_older_copy_is_refused_however_often_it_is_started(group: Group, starts: int) -> None:
    older = group.copy("n2")
    for _ in range(starts):
        group.restart("n2")
    assert group.n3_says() is None
    latest, group.disks["n2"] = group.disks["n2"], older
    for _ in range(3 * TOKENS_MAX):
        group.restart("n2")
        assert group.n3_says() == OLDER_COPY
    group.restart("n3")
    assert group.n3_says() == OLDER_COPY

    group.disks["n2"] = latest  # as it should have been
    group.restart("n2")
    assert group.n3_says() is None


def test_a_copy_that_was_made_while_the_broker_ran_is_noticed_by_the_marks_of_that_run(group: Group) -> None:
    older = group.copy("n2")
    group.nodes["n2"].generate_token()
    assert group.n3_says() is None
    group.disks["n2"] = older
    group.restart("n2")
    assert group.n3_says() == OLDER_COPY


def test_what_comes_late_from_an_earlier_life_is_held_against_nobody(group: Group) -> None:
    """It lay in the network while that process was killed, and the next one is known already. Nor may what it says
    count: it could be a machine that was rolled back with its memory, and has drawn nothing since."""
    late = [group.nodes["n2"].build_ident()]
    for _ in range(3):
        group.restart("n2")
        late.append(group.nodes["n2"].build_ident())
    assert group.n3_says() is None
    for ident in late[:-1]:
        for _ in range(2):
            assert group.nodes["n3"].validate_peer(ident) == OLDER_COPY
        assert group.n3_says() is None
    group.restart("n2")
    assert group.n3_says() is None


def test_a_node_that_tells_no_marks_is_not_judged_by_them(group: Group) -> None:
    """One of the first release."""
    ident = attrs.evolve(group.nodes["n2"].build_ident(), rollback_tokens=None)
    assert group.n3_says() is None
    assert group.nodes["n3"].validate_peer(ident) is None


def test_another_directory_under_the_name_begins_anew() -> None:
    book = RollbackDetector(SimDisk(), RANDOM)
    assert book.validate_peer("n2", b"a" * 16, RollbackTokens(7, (b"7" * 8,))) is None
    assert book.validate_peer("n2", b"b" * 16, RollbackTokens(1, (b"1" * 8,))) is None
    assert "older copy" in (book.validate_peer("n2", b"b" * 16, RollbackTokens(1, (b"x" * 8,))) or "")


def test_what_was_heard_and_drawn_outlives_the_power_at_any_step() -> None:
    step = 0
    is_done = False
    while not is_done:
        step += 1
        disk = SimDisk()
        before = RollbackDetector(disk, RANDOM).own_tokens
        disk.stop_at(disk.steps + step)
        try:
            book = RollbackDetector(disk, RANDOM)
            book.validate_peer("n2", b"a" * 16, RollbackTokens(7, (b"7" * 8,)))
            is_done = True
        except PowerLoss:
            pass
        disk.stop_at(None)
        disk.power_loss(SeededRandom(step))
        after = RollbackDetector(disk, RANDOM)
        assert after.own_tokens.at(before.number) == before.recent[0]
    assert "older copy" in (after.validate_peer("n2", b"a" * 16, RollbackTokens(7, (b"x" * 8,))) or "")


def test_a_damaged_file_or_disk_stops_the_node() -> None:
    disk = SimDisk()
    RollbackDetector(disk, RANDOM)
    file = disk.open(FILE_NAME)
    file.truncate(file.size() - 1)
    with pytest.raises(DataDamaged, match="checksum"):
        RollbackDetector(disk, RANDOM)
    disk = SimDisk()
    disk.fail_sync()
    with pytest.raises(StorageFailed):
        RollbackDetector(disk, RANDOM)
