"""Tests for copying a live store from another thread. See also tests/integration/conformance."""

import errno
import os
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import lmdb
import pytest

from tq.errors import DataDamaged, Unsupported
from tq.sim.clock import VirtualClock
from tq.store.digest import state_digest
from tq.store.lmdb_store import LmdbStore
from tq.store.store import CopyAborted, CopyFailed
from tq.store.tables import Table
from tq.system import RealDisk

TASKS = Table.TASKS
ROWS = 4_000


@pytest.fixture
def disk(tmp_path: Path) -> RealDisk:
    return RealDisk(str(tmp_path / "data"))


@pytest.fixture
def store(disk: RealDisk) -> Iterator[LmdbStore]:
    store = LmdbStore.open(disk, "store", VirtualClock(), map_bytes=1 << 20)
    for number in range(ROWS):
        store.txn.put(TASKS, b"%06d" % number, os.urandom(900))
    store.checkpoint(1)
    yield store
    store.close()


def test_copy_is_readable_during_writes(store: LmdbStore, disk: RealDisk) -> None:
    digest = state_digest(store.txn)
    copy = store.copy()
    pieces: list[bytes] = []
    started = threading.Event()

    def read() -> None:
        while data := copy.read():
            pieces.append(data)
            started.set()

    thread = threading.Thread(target=read)
    thread.start()
    assert started.wait(10)
    for number in range(ROWS):
        store.txn.put(TASKS, b"%06d" % number, b"new")
        if number % 400 == 0:
            store.checkpoint(2 + number)
    thread.join(10)
    copy.close()
    other = LmdbStore.open(disk, "other", VirtualClock())
    intake = other.intake()
    for piece in pieces:
        intake.write(piece)
    intake.finish(1)
    other.adopt(intake)()
    assert state_digest(other.txn) == digest
    other.close()


@pytest.mark.parametrize("address_bytes", [1 << 47, 4 << 30, 0])
def test_map_covers_the_free_space_that_a_copy_can_use(disk, monkeypatch, address_bytes) -> None:
    """Enlarging the map later would abort the copy."""
    monkeypatch.setattr(disk, "free_bytes", lambda: 50 << 30)
    monkeypatch.setattr("tq.portability.has_address_space", lambda size: size <= address_bytes)
    store = LmdbStore.open(disk, "store", VirtualClock(), maps_free_space=True)
    map_bytes = store.statistics().map_bytes
    store.close()
    assert min(50 << 30, address_bytes // 8) <= map_bytes <= max(256 << 20, address_bytes // 4)


def test_copy_closes_while_reader_is_stalled(store: LmdbStore) -> None:
    """LMDB is blocked on the full pipe, but the store must not wait for the reader."""
    copy = store.copy()
    assert copy.read() != b""
    copy.close()
    with pytest.raises(CopyAborted):
        copy.read()
    before = len(os.listdir("/proc/self/fd"))
    store.copy().close()
    assert len(os.listdir("/proc/self/fd")) <= before


def test_copy_leaks_no_threads_or_files(store: LmdbStore) -> None:
    threads, files = set(threading.enumerate()), len(os.listdir("/proc/self/fd"))
    for _ in range(5):
        copy = store.copy()
        copy.read()
        copy.close()
        copy = store.copy()
        while copy.read():
            pass
        copy.close()
    assert set(threading.enumerate()) <= threads
    assert len(os.listdir("/proc/self/fd")) <= files


def test_closing_store_ends_copy(store: LmdbStore) -> None:
    copy = store.copy()
    copy.read()
    store.close()
    with pytest.raises(CopyAborted):
        copy.read()
    copy.close()


class Environment:
    """A fake environment that raises LMDB's errors."""

    def __init__(self, error: lmdb.Error) -> None:
        self._error = error

    def copyfd(self, _descriptor: int, **_options: object) -> None:
        raise self._error


@pytest.mark.parametrize(
    ("error", "raised"), [(lmdb.IncompatibleError("x"), CopyFailed), (lmdb.CorruptedError("x"), DataDamaged)]
)
def test_lmdb_errors_are_reported(
    store: LmdbStore, monkeypatch: pytest.MonkeyPatch, error: lmdb.Error, raised: type[Exception]
) -> None:
    copy = store.copy()
    monkeypatch.setattr(copy, "_environment", Environment(error))
    with pytest.raises(raised):
        copy.read()
    copy.close()


def test_rollback_does_not_wait_for_copy(store: LmdbStore) -> None:
    """The map fills up while a snapshot is being sent, and the event loop must not block."""
    copy = store.copy()
    assert copy.read() != b""
    ended = threading.Event()

    def read_on_late() -> None:
        ended.wait(5)
        with suppress(CopyAborted):
            while copy.read():
                pass

    reader = threading.Thread(target=read_on_late)
    reader.start()
    store.txn.put(TASKS, b"new", b"")
    started_s = time.monotonic()
    store.rollback()
    duration_s = time.monotonic() - started_s
    ended.set()
    reader.join()
    assert duration_s < 2
    assert store.txn.get(TASKS, b"new") is None
    with pytest.raises(CopyAborted):
        copy.read()


def test_pipe_resize_failure_is_ignored(store: LmdbStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Enlarging a pipe needs privileges once a user has many pipes."""

    def refuse(*_args: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr("fcntl.fcntl", refuse)
    copy = store.copy()
    assert sum(map(len, iter(copy.read, b""))) > ROWS * 900
    copy.close()


def test_failed_copy_start_leaks_nothing(store: LmdbStore, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    files = len(os.listdir("/proc/self/fd"))
    for _ in range(3):
        copy = store.copy()
        with pytest.raises(CopyFailed, match="can't start new thread"):
            copy.read()
        copy.close()
    assert len(os.listdir("/proc/self/fd")) <= files


class UnpatchedEnvironment:
    """A fake environment that behaves like a build against the system's LMDB."""

    def copyfd(self, _descriptor: int, **_options: object) -> None:
        raise TypeError("Non-patched LMDB doesn't support transaction with env.copyfd")


def test_unsupported_lmdb_build_sends_nothing(
    store: LmdbStore, disk: RealDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lmdb, "version", lambda **_options: (0, 9, 33, 0))
    copy = store.copy()
    monkeypatch.setattr(copy, "_environment", UnpatchedEnvironment())
    with pytest.raises(CopyFailed, match="LMDB_FORCE_SYSTEM"):
        copy.read()
    copy.close()
    with pytest.raises(Unsupported, match="LMDB_FORCE_SYSTEM"):
        LmdbStore.open(disk, "of several", VirtualClock(), needs_copy_support=True)
    LmdbStore.open(disk, "alone", VirtualClock()).close()
