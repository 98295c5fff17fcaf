"""The branches for macOS and Windows, run on Linux with ``sys.platform`` and single system calls replaced."""

import errno
import fcntl
import os
import resource
import select
import socket
import subprocess
import sys
import time
import uuid
from pathlib import Path
from types import SimpleNamespace

import psutil  # noqa: F401 - it must load before sys.platform is replaced
import pytest

from tq import portability
from tq.system import RealDisk


@pytest.fixture
def full_syncs(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Pretend to be macOS, and return the descriptors that get an F_FULLFSYNC."""
    descriptors: list[int] = []
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda descriptor, _command: descriptors.append(descriptor))
    return descriptors


def raising(code: int):
    def fail(*_arguments: object) -> None:
        raise OSError(code, os.strerror(code))

    return fail


def test_macos_flushes_the_drive_for_files_and_directories(tmp_path: Path, full_syncs: list[int]) -> None:
    disk = RealDisk(str(tmp_path))
    file = disk.open("file", create=True)
    file.sync()
    file.close()
    disk.sync_directory()
    assert len(full_syncs) == 2


@pytest.mark.usefixtures("full_syncs")
def test_macos_sync_falls_back_only_if_unsupported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fcntl, "fcntl", raising(errno.ENOTSUP))
    portability.sync_directory(str(tmp_path))
    monkeypatch.setattr(fcntl, "fcntl", raising(errno.EIO))
    with pytest.raises(OSError) as raised:
        portability.sync_directory(str(tmp_path))
    assert raised.value.errno == errno.EIO


def test_macos_reserve_occupies_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = RealDisk(str(tmp_path))
    disk.lock()
    monkeypatch.setattr(sys, "platform", "darwin")
    for size in (portability.durability.ZEROS_CHUNK_BYTES + 1, 4_096):
        disk.reserve(size)
        assert disk.reserved_bytes == size <= (tmp_path / "lock").stat().st_blocks * 512
    disk.unlock()


@pytest.mark.parametrize(("soft", "accepted"), [(256, [10_240]), (20_000, [])])
def test_unlimited_open_files_fall_back_to_a_higher_limit_only(
    soft: int, accepted: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    applied = []

    def setrlimit(_kind: int, limits: tuple[int, int]) -> None:
        if not 0 <= limits[0] <= 10_240:
            raise ValueError("current limit exceeds maximum limit")
        applied.append(limits[0])

    monkeypatch.setattr(resource, "getrlimit", lambda _kind: (soft, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    if accepted:
        portability.raise_open_file_limit()
    else:
        with pytest.raises(OSError):
            portability.raise_open_file_limit()
    assert applied == accepted


@pytest.mark.parametrize("platform", ["linux", "darwin", "win32"])
def test_secret_is_readable_only_inside_the_block(platform: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", platform)
    with portability.secret_as_path(b"key") as path:
        assert Path(path).read_bytes() == b"key"
    assert not os.path.exists(path)


def test_memory_file_does_not_need_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with portability.secret_as_path(b"key") as path:
        assert path.startswith("/proc/")
        assert Path(path).read_bytes() == b"key"


def test_socket_buffers_shrink_until_accepted() -> None:
    sizes = {}

    def setsockopt(_level: int, option: int, size: int) -> None:
        if size > 3_000_000:
            raise OSError(errno.ENOBUFS, "No buffer space available")
        sizes[option] = size

    portability.request_socket_buffers(SimpleNamespace(setsockopt=setsockopt), 4_000_000)
    assert sizes == {socket.SO_SNDBUF: 2_000_000, socket.SO_RCVBUF: 2_000_000}


def test_select_poll_reports_a_failed_connection_as_windows_does(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(select, "select", lambda _reads, _writes, exceptional, _timeout: ([], [], exceptional))
    poll = portability.SelectPoll()
    poll.register(7, portability.POLLOUT)
    assert poll.poll(0) == [(7, portability.POLLERR)]


def test_macos_private_socket_is_a_file_in_a_private_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    address = portability.private_socket_address(uuid.uuid4().hex)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
    assert Path(address).parent.stat().st_mode & 0o777 == 0o700
    portability.remove_socket_file(address)
    assert not os.path.exists(address)
    shared_directory = os.stat_result((0o40777, *os.stat(".")[1:]))
    with monkeypatch.context() as patch:
        patch.setattr(os, "lstat", lambda _path: shared_directory)
        with pytest.raises(PermissionError):
            portability.private_socket_address("name")


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_exited_child_is_detected_without_being_collected(platform: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        monkeypatch.setattr(sys, "platform", platform)
        assert not portability.has_child_exited(child.pid)
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert portability.has_child_exited(child.pid)
        assert child.wait() == -9


@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_kernel_ticks_do_not_depend_on_os_times(platform: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "times", lambda: os.times_result((0.0,) * 5))
    monkeypatch.setattr(sys, "platform", platform)
    before_ms = time.monotonic_ns() // 1_000_000
    assert before_ms <= portability.kernel_ticks_ms() <= time.monotonic_ns() // 1_000_000


@pytest.mark.skipif(portability.IS_WINDOWS, reason="Windows has no sessions")
def test_killing_a_session_reaches_its_other_process_groups() -> None:
    source = "import subprocess; p = subprocess.Popen(['sleep', '60'], process_group=0); print(flush=True); p.wait()"
    with subprocess.Popen([sys.executable, "-c", source], stdout=subprocess.PIPE, start_new_session=True) as leader:
        leader.stdout.readline()
        portability.kill_session(leader.pid)
        leader.communicate(timeout=20)  # The output ends only when `sleep` has exited too.
