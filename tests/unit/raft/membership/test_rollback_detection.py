"""Tests for detecting an outdated copy of a data directory."""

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
    """A bootstrapped cluster of n1, n2 and n3."""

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

    def rejection_by_n3(self) -> Rejection | None:
        """Return the result of n3's check of n2."""
        return self.nodes["n3"].validate_peer(self.nodes["n2"].build_ident())


@pytest.fixture
def group() -> Group:
    return Group()


def test_current_directory_is_accepted(group: Group) -> None:
    for times in (1, 2, TOKENS_MAX - 1, TOKENS_MAX, 3 * TOKENS_MAX):
        for _ in range(times):
            group.restart("n2")
        assert group.rejection_by_n3() is None
        group.restart("n3")
        assert group.rejection_by_n3() is None


@pytest.mark.parametrize("starts", [1, 2, 5])
def test_outdated_copy_is_rejected_on_every_start(group: Group, starts: int) -> None:
    older = group.copy("n2")
    for _ in range(starts):
        group.restart("n2")
    assert group.rejection_by_n3() is None
    latest, group.disks["n2"] = group.disks["n2"], older
    for _ in range(3 * TOKENS_MAX):
        group.restart("n2")
        assert group.rejection_by_n3() == OLDER_COPY
    group.restart("n3")
    assert group.rejection_by_n3() == OLDER_COPY

    group.disks["n2"] = latest  # Restore the up-to-date disk.
    group.restart("n2")
    assert group.rejection_by_n3() is None


def test_copy_of_running_broker_is_detected(group: Group) -> None:
    older = group.copy("n2")
    group.nodes["n2"].generate_token()
    assert group.rejection_by_n3() is None
    group.disks["n2"] = older
    group.restart("n2")
    assert group.rejection_by_n3() == OLDER_COPY


def test_renewed_tokens_are_checked_immediately_and_stored_on_request():
    disk, random = SimDisk(), SeededRandom(2)
    detector, peer = RollbackDetector(disk, random), RollbackDetector(SimDisk(), random)
    first = peer.own_tokens
    assert detector.validate_peer("n2", b"i", first) is None
    requests = []
    detector.request_save = lambda: requests.append(1)
    peer.generate_token()
    assert detector.validate_peer("n2", b"i", peer.own_tokens, is_renewal=True) is None
    assert requests == [1]
    assert RollbackDetector(copy.deepcopy(disk), random).validate_peer("n2", b"i", first) is None
    detector.save()
    assert RollbackDetector(copy.deepcopy(disk), random).validate_peer("n2", b"i", first) is not None
    assert detector.validate_peer("n2", b"i", first) is not None


def test_late_tokens_from_earlier_run_are_ignored(group: Group) -> None:
    """The message was delayed in the network while its sender was killed and restarted.

    Its tokens must not be recorded either, because the sender could be a machine that was restored with its memory.
    """
    late = [group.nodes["n2"].build_ident()]
    for _ in range(3):
        group.restart("n2")
        late.append(group.nodes["n2"].build_ident())
    assert group.rejection_by_n3() is None
    for ident in late[:-1]:
        for _ in range(2):
            assert group.nodes["n3"].validate_peer(ident) == OLDER_COPY
        assert group.rejection_by_n3() is None
    group.restart("n2")
    assert group.rejection_by_n3() is None


def test_node_without_tokens_is_not_checked(group: Group) -> None:
    """The first release sends no rollback tokens."""
    ident = attrs.evolve(group.nodes["n2"].build_ident(), rollback_tokens=None)
    assert group.rejection_by_n3() is None
    assert group.nodes["n3"].validate_peer(ident) is None


def test_new_incarnation_resets_tokens() -> None:
    book = RollbackDetector(SimDisk(), RANDOM)
    assert book.validate_peer("n2", b"a" * 16, RollbackTokens(7, (b"7" * 8,))) is None
    assert book.validate_peer("n2", b"b" * 16, RollbackTokens(1, (b"1" * 8,))) is None
    assert "older copy" in (book.validate_peer("n2", b"b" * 16, RollbackTokens(1, (b"x" * 8,))) or "")


def test_tokens_survive_power_loss_at_any_step() -> None:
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


def test_corrupt_token_file_or_disk_failure_is_fatal() -> None:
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
