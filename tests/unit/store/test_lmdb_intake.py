"""Tests for installing a received state, including crashes and invalid files."""

from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

import pytest

from tq.broker.offline.compact import replace_with_copy
from tq.broker.replica.snapshot_install import stage_pending_snapshot
from tq.errors import StorageFailed, Unsupported
from tq.raft.snapshots import SnapshotId, complete_path
from tq.sim.clock import VirtualClock
from tq.store.lmdb_store import LmdbStore
from tq.store.store import STORE_FORMAT_KEY, StoreIntake
from tq.store.tables import Table
from tq.system import RealDisk

TASKS = Table.TASKS


class Stop(BaseException):
    pass


class StoppingDisk(RealDisk):
    """A disk that stops before a given step. Renames and their syncs count as steps."""

    left: int | None = None

    def _step(self) -> None:
        if self.left is not None:
            self.left -= 1
            if self.left < 0:
                raise Stop

    def rename(self, old: str, new: str) -> None:
        self._step()
        super().rename(old, new)

    def remove(self, path: str) -> None:
        self._step()
        super().remove(path)

    def sync_directory(self, path: str = "") -> None:
        self._step()
        super().sync_directory(path)


def state(folder: Path, format_number: int | None = None) -> list[bytes]:
    store = LmdbStore.open(RealDisk(str(folder)), "store", VirtualClock())
    store.txn.put(TASKS, b"new", b"1")
    if format_number is not None:
        store.txn.put(Table.META, STORE_FORMAT_KEY, format_number.to_bytes(4, "big"))
    store.checkpoint(9)
    copy = store.copy()
    pieces = list(iter(copy.read, b""))
    store.close()
    return pieces


def filled(store: LmdbStore, pieces: list[bytes]) -> StoreIntake:
    intake = store.intake()
    for piece in pieces:
        intake.write(piece)
    intake.finish(9)
    return intake


@pytest.fixture
def open_old(tmp_path: Path) -> Callable[[], tuple[StoppingDisk, LmdbStore]]:
    def open_() -> tuple[StoppingDisk, LmdbStore]:
        disk = StoppingDisk(str(tmp_path / "data"))
        store = LmdbStore.open(disk, "store", VirtualClock())
        return disk, store

    _, store = open_()
    store.txn.put(TASKS, b"old", b"1")
    store.checkpoint(4)
    store.close()
    return open_


def test_install_is_atomic_at_every_step(
    tmp_path: Path, open_old: Callable[[], tuple[StoppingDisk, LmdbStore]]
) -> None:
    pieces = state(tmp_path / "leader")
    results = []
    for left in range(20):
        disk, store = open_old()
        intake = filled(store, pieces)
        disk.left = left
        try:
            store.adopt(intake)()
        except Stop:
            pass
        is_done = disk.left >= 0
        disk.left = None
        store.close()
        _, store = open_old()
        rows = (store.checkpointed_index, [key for key, _ in store.txn.scan(TASKS, b"", None, 9)])
        assert rows in [(4, [b"old"]), (9, [b"new"])]
        results.append(rows[0])
        store.close()
        if is_done:
            break
    assert results == sorted(results)
    assert (results[0], results[-1]) == (4, 9)
    assert len(results) > 4


def test_install_leaves_no_temporary_files(
    tmp_path: Path, open_old: Callable[[], tuple[StoppingDisk, LmdbStore]]
) -> None:
    pieces = state(tmp_path / "leader")
    disk, store = open_old()
    half = store.intake()
    half.write(pieces[0][:10])
    store.adopt(filled(store, pieces))()  # this replaces the incomplete store
    assert disk.list() == ["store"]
    assert disk.list("store") == ["data.mdb", "lock.mdb"]
    store.close()


@pytest.mark.parametrize("has_links", [True, False])
def test_received_file_becomes_the_store(tmp_path, open_old, monkeypatch, has_links):
    def refuse(*_paths):
        raise PermissionError

    if not has_links:
        monkeypatch.setattr("os.link", refuse)
    data = b"".join(state(tmp_path / "leader"))
    disk, store = open_old()
    snapshot_id = SnapshotId(9, 1, len(data), blake2b(data, digest_size=32).digest())
    received = Path(disk.real_path(complete_path(snapshot_id)))
    received.parent.mkdir()
    received.write_bytes(data)
    intake = stage_pending_snapshot(disk, store)
    intake.install()
    assert store.txn.get(TASKS, b"old") == b"1"
    assert received.read_bytes() == data, "a crash may make the next start verify it again"
    disk.left = 0  # Adopting must not sync.
    release = store.adopt(intake)
    disk.left = None
    release()
    assert store.txn.scan(TASKS, b"", None, 9) == [(b"new", b"1")]
    assert received.samefile(disk.real_path("store/data.mdb")) is has_links
    store.checkpoint(10)
    store.close()
    disk, store = open_old()
    assert (stage_pending_snapshot(disk, store), store.checkpointed_index) == (None, 10)
    store.close()


def test_compaction_is_atomic_at_every_step(open_old):
    disk, store = open_old()
    store.txn.put(TASKS, b"large", bytes(5 << 20))
    store.checkpoint(5)
    store.txn.delete(TASKS, b"large")
    store.checkpoint(6)
    sizes = []
    for left in range(30):
        disk.left = left
        with suppress(Stop):
            replace_with_copy(store, store)
        is_done, disk.left = disk.left >= 0, None
        store.close()
        disk, store = open_old()
        assert stage_pending_snapshot(disk, store) is None
        assert (store.checkpointed_index, store.txn.scan(TASKS, b"", None, 9)) == (6, [(b"old", b"1")])
        assert disk.list() == ["store"]
        sizes.append(store.statistics().file_bytes)
        if is_done:
            break
    store.close()
    assert sizes[0] > 5 << 20
    assert sizes[-1] < 100_000


def test_unknown_format_is_rejected(tmp_path: Path, open_old: Callable[[], tuple[StoppingDisk, LmdbStore]]) -> None:
    _, store = open_old()
    with pytest.raises(Unsupported, match=r"format 3.*up to 2"):
        filled(store, state(tmp_path / "leader", 3))
    store.close()


def test_failed_install_closes_store(tmp_path: Path, open_old: Callable[[], tuple[StoppingDisk, LmdbStore]]) -> None:
    _, store = open_old()
    intake = filled(store, state(tmp_path / "leader"))
    intake.drop()
    with pytest.raises(StorageFailed, match="cannot replace"):
        store.adopt(intake)()
    with pytest.raises(StorageFailed, match="closed"):
        store.checkpoint(5)
    store.close()
