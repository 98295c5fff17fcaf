"""Tests for preparing a data directory for a rebuild."""

import pytest

from tq.broker.offline import rebuild
from tq.errors import ConfigError, InternalError, StorageFailed
from tq.raft.membership.bootstrap import FILE_NAME, Identity, read_identity
from tq.sim.disk import PowerLoss, SimDisk
from tq.sim.random import SeededRandom

IDS = ["n1", "n2", "n3"]


def used() -> SimDisk:
    """Return the data directory of a cluster member."""
    disk = SimDisk()
    Identity(disk, SeededRandom(1), node_id="n2", peers=IDS, has_journal=False)
    disk.make_directory("raft")
    disk.sync_directory()
    file = disk.open("raft/term-a", create=True)
    file.append(b"votes")
    file.sync()
    disk.sync_directory("raft")
    return disk


def start(disk: SimDisk) -> Identity:
    return Identity(disk, SeededRandom(2), node_id="n2", peers=IDS, has_journal=disk.exists("raft"))


def finish(disk: SimDisk, incarnation: bytes) -> None:
    members = {"n1": b"1" * 16, "n2": incarnation, "n3": b"3" * 16}
    rebuild.finish(disk, b"c" * 16, members, 9)


def test_old_files_are_moved_and_the_directory_joins_when_admitted() -> None:
    disk = used()
    before = start(disk).build_ident().incarnation
    incarnation, lost_directory = rebuild.begin(disk, SeededRandom(3), "n2")
    assert (lost_directory, incarnation != before) == ("lost-1", True)
    assert disk.list(lost_directory or "") == [FILE_NAME, "marks", "raft"]
    assert not disk.exists("raft")
    with pytest.raises(ConfigError, match=r"not admitted it yet.*`tq cluster rebuild`"):
        start(disk)
    assert not rebuild.is_rebuilt(disk, "n2")
    finish(disk, incarnation)
    assert rebuild.is_rebuilt(disk, "n2")
    identity = start(disk)
    assert (identity.is_formed, identity.is_joiner, identity.build_ident().admitted_index) == (True, True, 9)
    assert (identity.build_ident().incarnation, identity.cluster_id) == (incarnation, b"c" * 16)


def test_empty_directory_has_nothing_to_move() -> None:
    disk = SimDisk()
    incarnation, lost_directory = rebuild.begin(disk, SeededRandom(3), "n2")
    assert lost_directory is None
    assert rebuild.begin(disk, SeededRandom(4), "n2") == (incarnation, None)


def test_each_rebuild_uses_its_own_subdirectory() -> None:
    disk = used()
    first, _ = rebuild.begin(disk, SeededRandom(3), "n2")
    finish(disk, first)
    start(disk).mark_log_created()
    assert not rebuild.is_rebuilt(disk, "n2")
    second, lost_directory = rebuild.begin(disk, SeededRandom(4), "n2")
    assert (lost_directory, second != first) == ("lost-2", True)
    assert disk.list() == [FILE_NAME, "lost-1", "lost-2"]


def test_foreign_and_unadmitted_directories_are_rejected() -> None:
    disk = used()
    with pytest.raises(ConfigError, match='belongs to "n2"'):
        rebuild.is_rebuilt(disk, "n3")
    with pytest.raises(InternalError):
        finish(disk, b"x" * 16)


def test_power_loss_at_any_step_is_recoverable() -> None:
    """A broker then starts on the old data or not at all, and repeating the call completes the rebuild."""
    step = 0
    while True:
        step += 1
        disk = used()
        before = start(disk).build_ident().incarnation
        disk.stop_at(disk.steps + step)
        try:
            rebuild.begin(disk, SeededRandom(3), "n2")
            done = True
        except PowerLoss:
            done = False
        disk.stop_at(None)
        disk.power_loss(SeededRandom(step))
        is_old = disk.exists("raft/term-a") and not getattr(read_identity(disk), "is_joiner", True)
        if is_old:
            assert start(disk).build_ident().incarnation == before
        else:
            with pytest.raises(ConfigError, match="being rebuilt"):
                start(disk)
        incarnation, lost_directory = rebuild.begin(disk, SeededRandom(4), "n2")
        assert lost_directory is not None
        assert disk.list(lost_directory)[0] == FILE_NAME
        assert not disk.exists("raft")  # This disk can lose a file that is renamed between directories.
        assert incarnation != before
        assert rebuild.begin(disk, SeededRandom(5), "n2") == (incarnation, lost_directory)
        finish(disk, incarnation)
        assert start(disk).is_joiner
        if done:
            break
    assert step > 5


def test_removed_node_waits_to_be_added_after_any_power_loss() -> None:
    step, done = 0, False
    while not done:
        step += 1
        disk = used()
        before = start(disk).build_ident().incarnation
        disk.stop_at(disk.steps + step)
        try:
            rebuild.begin(disk, SeededRandom(3), "n2", b"c" * 16)
            done = True
        except PowerLoss:
            pass
        disk.stop_at(None)
        disk.power_loss(SeededRandom(step))
        rebuild.resume(disk, SeededRandom(4))
        identity = start(disk)
        if identity.is_waiting_to_join:
            assert not disk.exists("raft")
            assert identity.has_set_aside_files
            assert identity.build_ident().incarnation != before
        else:
            assert identity.build_ident().incarnation == before
            assert disk.exists("raft/term-a")
    assert step > 5


def test_disk_failure_at_startup_raises_storage_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(_disk: SimDisk) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr("tq.raft.membership.bootstrap.read_identity", broken)
    with pytest.raises(StorageFailed, match=r"data directory.*Input/output error"):
        rebuild.resume(used(), SeededRandom(1))
