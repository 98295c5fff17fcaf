"""The real clock, randomness and disk. tests/integration/conformance/test_disk.py compares the simulated disk."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tq.portability.mounts import find_durability_risk, find_file_system, is_remote
from tq.system import LOCK_NAME, RealClock, RealDisk, RealRandom


def test_monotonic_time_never_decreases() -> None:
    clock = RealClock()
    readings = [clock.monotonic_ms() for _ in range(1_000)]
    assert readings == sorted(readings)
    assert abs(clock.monotonic_s() - clock.monotonic_ms() / 1000) < 1


def test_wall_time_is_unix_time() -> None:
    assert RealClock().wall_ms() > 1_735_689_600_000  # 2025


def test_random_respects_size_and_range() -> None:
    random = RealRandom()
    assert len(random.bytes(16)) == 16
    assert len({random.bytes(16) for _ in range(100)}) == 100
    drawn = {random.below(3) for _ in range(500)}
    assert drawn == {0, 1, 2}
    assert random.below(1) == 0
    with pytest.raises(ValueError, match="empty range"):
        random.below(0)


def test_data_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    root = tmp_path / "above" / "data"
    before = os.umask(0)
    try:
        disk = RealDisk(str(root))
        disk.make_directory("d")
        disk.open("d/x", create=True).close()
        disk.lock()
        disk.unlock()
    finally:
        os.umask(before)
    for path, mode in ((root, 0o700), (root / "d", 0o700), (root / "d" / "x", 0o600), (root / LOCK_NAME, 0o600)):
        assert path.stat().st_mode & 0o777 == mode, path


def test_existing_directory_is_kept(tmp_path: Path) -> None:
    (tmp_path / "kept").write_text("x")
    disk = RealDisk(str(tmp_path))
    assert disk.list() == ["kept"]
    assert disk.real_path("") == disk.root == str(tmp_path)
    assert disk.real_path("a/b") == str(tmp_path / "a" / "b")


def test_file_in_place_of_the_directory_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    with pytest.raises(OSError, match="file"):
        RealDisk(str(tmp_path / "file"))
    with pytest.raises(OSError, match="file"):
        RealDisk(str(tmp_path / "file" / "data"))


HOLD = """
import sys
from tq.system import RealDisk
disk = RealDisk(sys.argv[1])
disk.lock()
print("locked", flush=True)
sys.stdin.read()
"""


def test_lock_excludes_other_processes_until_its_holder_exits(tmp_path: Path) -> None:
    other = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    disk = RealDisk(str(tmp_path))
    try:
        assert other.stdout is not None
        assert other.stdout.readline() == "locked\n"
        with pytest.raises(BlockingIOError, match="another process is using the data directory"):
            disk.lock()
    finally:
        other.kill()
        other.communicate(timeout=30)
    disk.lock()
    with pytest.raises(BlockingIOError, match="this process"):
        disk.lock()
    disk.unlock()


def test_large_write_is_complete(tmp_path: Path) -> None:
    file = RealDisk(str(tmp_path)).open("big", create=True)
    data = os.urandom(1 << 20) * 8
    file.append(data)
    assert file.size() == len(data)
    assert file.read(3, len(data)) == data[3:]
    file.close()


def test_descriptors_are_not_inherited(tmp_path: Path) -> None:
    """Otherwise a child process could keep a lock or a deleted segment alive."""
    disk = RealDisk(str(tmp_path))
    disk.lock()
    file = disk.open("x", create=True)
    inside = [int(name) for name in os.listdir("/proc/self/fd")]
    ours = [fd for fd in inside if _target(fd).startswith(str(tmp_path))]
    assert len(ours) == 2
    assert not any(os.get_inheritable(fd) for fd in ours)
    file.close()
    disk.unlock()


def _target(fd: int) -> str:
    try:
        return os.readlink(f"/proc/self/fd/{fd}")
    except FileNotFoundError:
        return ""  # The descriptor that listed the directory.


# ---- file systems --------------------------------------------------------------------------------------

MOUNTS = r"""
22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw
30 22 0:26 / /mnt rw - tmpfs tmpfs rw
31 30 0:27 / /mnt/my\040data rw,relatime shared:2 master:1 - nfs4 server:/data rw
32 22 0:28 / /srv rw - 9p host rw
33 22 0:29 / /srv rw - xfs /dev/vdb rw
34 22 0:30 / /home rw - fuse.sshfs me@there: rw
35 22 0:31 / /media rw - fuseblk /dev/sda1 rw
""".strip()


@pytest.mark.parametrize(
    ("path", "kind", "expected_remote"),
    [
        ("/", "ext4", False),
        ("/mntx/data", "ext4", False),
        ("/mnt", "tmpfs", False),
        ("/mnt/my data/tq", "nfs4", True),
        ("/srv/tq", "xfs", False),
        ("/home/me", "fuse.sshfs", True),
        ("/media/disk", "fuseblk", False),
    ],
)
def test_file_system_is_found_by_mount_point(path: str, kind: str, expected_remote: bool) -> None:
    assert find_file_system(MOUNTS, path) == kind
    assert is_remote(MOUNTS, path) == expected_remote


@pytest.mark.parametrize(
    ("mount", "cause"),
    [
        ("overlay overlay rw,lowerdir=/l,upperdir=/u,workdir=/w,volatile", "`volatile`"),
        ("overlay overlay rw,lowerdir=/l,fsync=volatile", "`fsync=volatile`"),
        ("ext4 /dev/vdb rw,nobarrier", "`nobarrier`"),
        ("ext4 /dev/vdb rw,data=writeback", "`data=writeback`"),
        ("f2fs /dev/vdb rw,fsync_mode=nobarrier", "`fsync_mode=nobarrier`"),
        ("ramfs none rw", "in memory"),
        ("nfs4 a:/ rw", "network"),
        ("overlay overlay rw,lowerdir=/volatile,upperdir=/nobarrier", None),
        ("ext4 /dev/vdb rw,barrier=1,data=ordered", None),
    ],
)
def test_mounts_that_lose_synced_data_are_recognized(mount: str, cause: str | None) -> None:
    mounts = f"22 1 0:1 / / rw - ext4 /dev/vda rw\n23 22 0:2 / /data rw - {mount}"
    risk = find_durability_risk(mounts, "/data/tq")
    assert risk is None if cause is None else cause in risk
    assert find_durability_risk(mounts, "/var") is None


def test_gvisor_disk_is_not_remote() -> None:
    mounts = "22 1 0:1 / / rw - 9p none rw\n23 22 0:2 / /data rw - 9p none rw\n24 22 0:3 / /nfs rw - nfs a:/ rw"
    assert [is_remote(mounts, path) for path in ("/", "/data", "/nfs")] == [False, False, True]
    assert find_file_system("", "/data") is None
    assert not is_remote("", "/data")


def test_new_remote_data_directory_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mounts = tmp_path / "mounts"
    mounts.write_text(f"22 1 0:1 / / rw - ext4 none rw\n23 22 0:2 / {tmp_path.resolve()} rw - nfs4 a:/ rw\n")
    monkeypatch.setattr("tq.portability.mounts.MOUNTS", str(mounts))
    data = str(tmp_path / "data")
    with pytest.raises(OSError, match="of type nfs4"):
        RealDisk(data).lock()
    for is_new in (True, False):
        disk = RealDisk(data, may_be_remote=is_new)  # A directory that already has data stays usable.
        disk.lock()
        disk.unlock()
        assert disk.is_remote


def test_lock_failure_is_not_reported_as_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_args: object) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr("fcntl.flock", refuse)
    with pytest.raises(OSError, match="cannot be locked: No locks available") as caught:
        RealDisk(str(tmp_path / "data")).lock()
    assert not isinstance(caught.value, BlockingIOError)
