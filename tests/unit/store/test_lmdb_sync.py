"""Tests for checkpoints whose sync runs after their commit, and for recovery from a crash between the two."""

import errno
import shutil
from contextlib import closing

import lmdb
import pytest

from tq.errors import StorageFailed, Unsupported
from tq.sim.clock import VirtualClock
from tq.store import lmdb_file
from tq.store.lmdb_store import LmdbStore
from tq.store.tables import Table
from tq.system import RealDisk, RealFile

HEADER_PAGES_BYTES = 2 * 4096


def open_store(root):
    return closing(LmdbStore.open(RealDisk(str(root)), "store", VirtualClock()))


def write(store, version):
    store.txn.put_many(Table.TASKS, [(b"%04d" % number, bytes([version]) * 300) for number in range(200 * version)])


def versions(store):
    return {value[0] for _key, value in store.txn.scan(Table.TASKS, b"", None, 10_000)}


def data_file(root):
    return root / "store" / "data.mdb"


@pytest.fixture
def store(tmp_path):
    """An open store with three checkpoints, so that the next commit reuses pages."""
    with open_store(tmp_path / "live") as store:
        for version in (1, 2, 3):
            write(store, version)
            store.checkpoint(version)
        yield store


def crash(tmp_path):
    return shutil.copytree(tmp_path / "live", tmp_path / "crashed")


def test_commit_does_not_sync(store, monkeypatch):
    syncs = []
    monkeypatch.setattr(RealFile, "sync", lambda file: syncs.append(file.path))
    write(store, 4)
    job = store.begin_checkpoint(4)
    assert (syncs, store.committed_index, store.checkpointed_index, versions(store)) == ([], 4, 3, {4})
    job()
    store.end_checkpoint()
    assert (syncs, store.checkpointed_index) == (["store/data.mdb", "store/synced"], 4)


@pytest.mark.parametrize("is_only_header_written", [False, True])
def test_unsynced_commit_is_reverted(store, tmp_path, is_only_header_written):
    durable = data_file(tmp_path / "live").read_bytes()
    write(store, 4)
    store.begin_checkpoint(4)
    root = crash(tmp_path)
    if is_only_header_written:
        data_file(root).write_bytes(data_file(root).read_bytes()[:HEADER_PAGES_BYTES] + durable[HEADER_PAGES_BYTES:])
    for index in (3, 5):
        with open_store(root) as recovered:
            assert (recovered.checkpointed_index, versions(recovered)) == (index, {index})
            write(recovered, 5)
            recovered.checkpoint(5)
        assert lmdb_file.find_structure_problem(str(data_file(root))) is None


@pytest.mark.parametrize("position", [0, -1])
def test_unsynced_commit_is_reverted_despite_a_flipped_bit(store, tmp_path, position):
    write(store, 4)
    store.begin_checkpoint(4)
    synced = crash(tmp_path) / "store" / "synced"
    content = bytearray(synced.read_bytes())
    content[position] ^= 1
    synced.write_bytes(content)
    with open_store(tmp_path / "crashed") as recovered:
        assert versions(recovered) == {3}


def test_reverted_store_passes_verification_and_can_be_copied(store, tmp_path):
    write(store, 4)
    store.begin_checkpoint(4)
    root = crash(tmp_path)
    with open_store(root) as recovered, open_store(tmp_path / "other") as other:
        assert lmdb_file.find_structure_problem(str(data_file(root))) is None
        intake = other.intake()
        with closing(recovered.copy()) as copy:
            for piece in iter(copy.read, b""):
                intake.write(piece)
        intake.finish(3)
        other.adopt(intake)
        assert versions(other) == {3}


@pytest.mark.parametrize("synced", [None, b"", b"torn"])
def test_synced_commit_is_kept(store, tmp_path, synced):
    root = crash(tmp_path)
    if synced is not None:
        (root / "store" / "synced").write_bytes(synced)
    with open_store(root) as recovered:
        assert (recovered.checkpointed_index, versions(recovered)) == (3, {3})


def test_first_commit_waits_until_its_predecessor_is_recorded(tmp_path):
    with open_store(tmp_path) as store:
        write(store, 1)
        for committed_index in (0, 1):
            store.begin_checkpoint(1)
            assert store.committed_index == committed_index
            store.end_checkpoint()


def test_commit_of_an_earlier_release_is_kept_after_a_clean_close(store, tmp_path):
    write(store, 4)
    store.begin_checkpoint(4)
    store.close()
    with lmdb.open(str(tmp_path / "live" / "store"), max_dbs=len(Table)) as environment:
        tasks = environment.open_db(b"tasks", create=False)
        with environment.begin(write=True) as txn:
            txn.put(b"old release", b"\x09", db=tasks)
    with open_store(tmp_path / "live") as upgraded:
        assert (upgraded.checkpointed_index, versions(upgraded)) == (4, {4, 9})


def test_failed_sync_stops_the_store_and_its_commit_is_reverted(store, tmp_path, monkeypatch):
    def fail(_file):
        raise OSError(errno.EIO, "Input/output error")

    write(store, 4)
    with monkeypatch.context() as patch:
        patch.setattr(RealFile, "sync", fail)
        store.begin_checkpoint(4)()
    with pytest.raises(StorageFailed):
        store.end_checkpoint()
    store.close()
    with open_store(tmp_path / "live") as recovered:
        assert (recovered.checkpointed_index, versions(recovered)) == (3, {3})


def test_unknown_header_layout_is_rejected(store, tmp_path, monkeypatch):
    store.close()
    monkeypatch.setattr(lmdb_file.Header, "commit_id", 0)
    with pytest.raises(Unsupported):
        open_store(tmp_path / "live")
