"""Fault injection in the simulated disk. Behaviour shared with the real disk is tested in
tests/integration/conformance.
"""

import errno

import pytest

from tq.sim.disk import PowerLoss, SimDisk, SimFile
from tq.sim.random import SeededRandom

LOSSES = 400


def written(disk: SimDisk, path: str, *pieces: bytes, sync: bool = False) -> SimFile:
    file = disk.open(path, create=True)
    for piece in pieces:
        file.append(piece)
    if sync:
        file.sync()
        disk.sync_directory(path.rpartition("/")[0])
    return file


def content(disk: SimDisk, path: str) -> bytes | None:
    return disk.open(path).read(0, 1 << 20) if disk.exists(path) else None


def after_losses(disk: SimDisk, path: str) -> set[bytes | None]:
    """Return every content that ``path`` has after a power loss, over many seeds."""
    seen = set()
    for seed in range(LOSSES):
        twin = disk.clone()
        twin.power_loss(SeededRandom(seed))
        seen.add(content(twin, path))
    return seen


# ---- power loss -------------------------------------------------------------------------------------


def test_synced_file_and_name_survive() -> None:
    disk = SimDisk()
    written(disk, "f", b"hello", sync=True)
    assert after_losses(disk, "f") == {b"hello"}
    assert disk.synced("f") == b"hello"


def test_file_with_unsynced_name_may_be_lost() -> None:
    disk = SimDisk()
    written(disk, "f", b"hello").sync()
    assert after_losses(disk, "f") == {None, b"hello"}
    assert disk.synced("f") is None


def test_unsynced_tail_is_kept_torn_or_lost() -> None:
    disk = SimDisk()
    written(disk, "f", b"ab", sync=True).append(b"cd")
    seen = after_losses(disk, "f")
    assert {b"ab", b"abc", b"abcd"} <= seen
    assert all(kept is not None and kept[:2] == b"ab" for kept in seen), "a synced byte was lost"
    assert seen <= {b"ab", b"abc", b"abcd", b"ab\0", b"ab\0\0"}


def test_blocks_may_be_missing_in_the_middle() -> None:
    disk = SimDisk()
    written(disk, "f", sync=True).append(b"x" * 2_048)
    assert any(
        kept is not None and kept.endswith(b"x" * 512) and b"\0" * 512 in kept for kept in after_losses(disk, "f")
    )


def test_unsynced_truncation_may_be_reverted() -> None:
    disk = SimDisk()
    file = written(disk, "f", b"hello", sync=True)
    file.truncate(2)
    assert content(disk, "f") == b"he"
    assert after_losses(disk, "f") == {b"hello", b"he", b"he\0\0\0"}
    file.sync()
    assert after_losses(disk, "f") == {b"he"}


def test_rename_is_atomic_and_directory_changes_may_be_reordered() -> None:
    disk = SimDisk()
    written(disk, "old", b"1", sync=True)
    disk.rename("old", "new")
    written(disk, "other", b"2").sync()
    seen = set()
    for seed in range(LOSSES):
        twin = disk.clone()
        twin.power_loss(SeededRandom(seed))
        seen.add(tuple(twin.list()))
    assert seen == {("old",), ("new",), ("new", "other"), ("old", "other")}


def test_a_renamed_directory_keeps_its_files() -> None:
    disk = SimDisk()
    disk.make_directory("d")
    written(disk, "d/f", b"1", sync=True)
    disk.sync_directory()
    disk.rename("d", "e")
    assert after_losses(disk, "e/f") == {None, b"1"}
    disk.sync_directory()
    assert after_losses(disk, "e/f") == {b"1"}


def test_crash_loses_only_handles_and_lock() -> None:
    disk = SimDisk()
    disk.lock()
    file = written(disk, "f", b"hello")
    disk.crash()
    with pytest.raises(OSError, match="file is closed"):
        file.append(b"x")
    disk.lock()
    assert content(disk, "f") == b"hello"


def test_scheduled_power_loss_persists_until_reboot() -> None:
    disk = SimDisk()
    file = written(disk, "f", b"a", sync=True)
    assert disk.steps == 4  # create, write, two syncs
    disk.stop_at(6)
    file.append(b"b")
    with pytest.raises(PowerLoss):
        file.append(b"c")
    for use in (file.size, file.sync, disk.list, disk.free_bytes, disk.lock, lambda: disk.open("g", create=True)):
        with pytest.raises(PowerLoss):
            use()
    assert disk.steps == 6
    disk.power_loss(SeededRandom(0))
    kept = content(disk, "f")
    assert kept is not None
    assert kept[:1] == b"a"
    written(disk, "g", b"on again", sync=True)


def test_sync_interrupted_by_power_loss_has_no_effect() -> None:
    disk = SimDisk()
    file = written(disk, "f", b"a", sync=True)
    file.append(b"b")
    disk.stop_at(disk.steps + 1)
    with pytest.raises(PowerLoss):
        file.sync()
    assert disk.synced("f") == b"a"


def test_power_loss_is_not_an_exception() -> None:
    assert not issubclass(PowerLoss, Exception)


# ---- other faults -----------------------------------------------------------------------------------


def test_full_disk_writes_what_fits() -> None:
    disk = SimDisk()
    file = written(disk, "f")
    disk.fill_after(3)
    with pytest.raises(OSError, match="no space left") as caught:
        file.append(b"hello")
    assert caught.value.errno == errno.ENOSPC
    assert file.read(0, 9) == b"hel"
    assert disk.free_bytes() == 0
    file.truncate(1)
    assert disk.free_bytes() == 2
    disk.remove("f")
    assert disk.free_bytes() == 3


def test_failed_sync_drops_dirty_pages() -> None:
    disk = SimDisk()
    file = written(disk, "f", b"ab", sync=True)
    file.append(b"cd")
    disk.fail_sync()
    with pytest.raises(OSError, match="input/output error"):
        file.sync()
    assert file.read(0, 9) == b"abcd", "the page cache still shows it"
    file.sync()  # The second sync reports success.
    assert after_losses(disk, "f") == {b"ab\0\0"}


def test_overwrite_needs_no_space_and_leaves_old_or_new_data() -> None:
    disk = SimDisk()
    file = written(disk, "f", b"abcd", sync=True)
    disk.fill_after(0)
    file.write(1, b"XY")
    assert after_losses(disk, "f") == {b"abcd", b"aXYd"}
    with pytest.raises(OSError, match="no space left"):
        file.write(3, b"Z!")
    assert file.read(0, 9) == b"aXYZ"
    disk.fail_sync()
    with pytest.raises(OSError, match="input/output error"):
        file.sync()
    assert after_losses(disk, "f") == {b"abcd"}


def test_sync_failure_can_be_delayed() -> None:
    disk = SimDisk()
    file = written(disk, "f")
    disk.fail_sync(after=2)
    file.sync()
    disk.sync_directory()
    with pytest.raises(OSError, match="input/output error"):
        file.sync()
    file.sync()


def test_a_directory_can_fail_to_sync() -> None:
    disk = SimDisk()
    written(disk, "f").sync()
    disk.fail_sync()
    with pytest.raises(OSError, match="input/output error"):
        disk.sync_directory()
    assert disk.synced("f") is None


def test_skipped_sync_reports_success() -> None:
    disk = SimDisk()
    answers = iter([True, False])
    disk.skip_syncs_when(lambda: next(answers))
    file = written(disk, "f", b"a")
    file.sync()
    assert after_losses(disk, "f") == {None, b"a", b"", b"\0"}
    disk.sync_directory()
    disk.skip_syncs_when(None)
    file.sync()
    assert after_losses(disk, "f") == {b"a"}


def test_bit_flip_affects_live_and_durable_data() -> None:
    disk = SimDisk()
    written(disk, "f", b"a", sync=True)
    disk.flip_bit("f", 0, 1)
    assert content(disk, "f") == disk.synced("f") == b"c"
    with pytest.raises(FileNotFoundError):
        disk.flip_bit("g", 0)


def test_clone_is_independent() -> None:
    disk = SimDisk()
    disk.lock()
    written(disk, "f", b"a", sync=True)
    twin = disk.clone()
    twin.lock()
    twin.open("f").append(b"b")
    assert (content(disk, "f"), content(twin, "f")) == (b"a", b"ab")
