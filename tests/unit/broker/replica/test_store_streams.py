"""Tests for streaming a real LMDB store to several receivers."""

import os
import random
from hashlib import blake2b

import pytest

from tests.unit.broker.snapshot_rig import SnapshotRig
from tq import limits
from tq.broker.replica import store_streams
from tq.broker.replica.store_streams import StoreStreams
from tq.errors import DataDamaged, DiskFull
from tq.store import lmdb_file, lmdb_verify
from tq.store.lmdb_store import LmdbStore
from tq.store.tables import Table
from tq.system import RealDisk

STALL_MS = 60_000
PART = 100_000


class StreamRig(SnapshotRig):
    def __init__(self, directory) -> None:
        super().__init__()
        self.free_bytes_min = 512 * limits.MIB
        self.store = LmdbStore.open(RealDisk(str(directory)), "store", self.clock)
        self.write()
        self.streams = StoreStreams(self.context)

    def write(self) -> None:
        for number in range(60):
            self.store.txn.put(Table.TASKS, b"%d" % number, os.urandom(PART))
        self.store.checkpoint(self.store.checkpointed_index + 1)

    def open(self, receivers=1, *, has_trailer=False):
        stream = self.streams.open(receivers=receivers, stall_ms=STALL_MS, has_trailer=has_trailer)
        self.streams.tick()
        return stream

    def read(self, stream, receiver, offset):
        for _ in range(5):
            if (data := stream.read(receiver, offset, PART)) is not None:
                return data
            self.streams.tick()
        return None


@pytest.fixture
def rig(tmp_path, monkeypatch):
    monkeypatch.setattr(store_streams, "READ_AHEAD_BYTES", 2 * PART)
    monkeypatch.setattr(store_streams, "KEEP_BEHIND_BYTES", 2 * PART)
    rig = StreamRig(tmp_path)
    yield rig
    rig.streams.close()
    rig.store.close()


def read_all(rig, stream) -> bytes:
    whole = b""
    while data := rig.read(stream, "first", len(whole)):
        whole += data
    return whole


@pytest.mark.parametrize("has_trailer", [False, True])
def test_receivers_read_at_any_offset_while_the_store_changes(rig, has_trailer):
    stream = rig.open(receivers=2, has_trailer=has_trailer)
    whole = read_all(rig, stream)
    state, digest = (whole[:-32], whole[-32:]) if has_trailer else (whole, stream.digest)
    assert (len(whole), blake2b(state, digest_size=32).digest()) == (stream.size, digest)
    rig.write()
    chance = random.Random(1)
    for _ in range(60):
        offset = chance.randrange(stream.size)
        data = rig.read(stream, chance.choice(["first", "second"]), offset)
        assert data
        assert data == whole[offset : offset + len(data)]


def test_size_is_known_in_advance_for_any_history_of_the_store(rig):
    chance = random.Random(1)
    for _ in range(8):
        for _ in range(300):
            table, key = chance.choice([Table.TASKS, Table.SPECS, Table.KEYS]), b"%d" % chance.randrange(200)
            if chance.random() < 0.4:
                rig.store.txn.delete(table, key)
            else:
                rig.store.txn.put(table, key, bytes(chance.choice([1, 500, 5_000, 30_000])))
        rig.store.checkpoint(rig.store.checkpointed_index + 1)
        stream = rig.open(has_trailer=True)
        assert (len(read_all(rig, stream)), stream.failure) == (stream.size, None)
        stream.close()


def test_verification_runs_just_ahead_and_stops_the_stream_before_a_corrupt_row(rig, tmp_path, monkeypatch):
    """The corrupt row is in the table that LMDB copies last."""
    monkeypatch.setattr(store_streams, "VERIFY_AHEAD_BYTES", 2 * limits.MIB)
    monkeypatch.setattr(lmdb_verify, "BATCH_BYTES_MAX", PART)
    rig.store.add_checksums_if_small()
    marker = b"corrupt me" * 10
    rig.store.txn.put(max(Table, key=lmdb_file.table_name), b"\xff", marker)
    rig.store.checkpoint(rig.store.checkpointed_index + 1)
    with (tmp_path / "store" / lmdb_file.FILE_NAME).open("r+b") as file:
        file.seek(file.read().index(marker))
        file.write(b"C")
    stream = rig.open(has_trailer=True)
    sent = read_all(rig, stream)
    assert isinstance(stream.failure, DataDamaged)
    assert limits.MIB < len(sent) < stream.size - limits.MIB


def test_further_receiver_waits_for_an_unused_cursor(rig):
    stream = rig.open()
    assert rig.read(stream, "first", 0)
    assert rig.read(stream, "second", 0) is None
    rig.clock.advance_ms(limits.SNAPSHOT_KEEP_MS)
    assert rig.read(stream, "second", 0)


def test_stalled_stream_is_released_without_waiting_for_its_job(rig):
    rig.hold(True)
    stream = rig.open()
    assert stream.preparation["of_bytes"] > 60 * PART
    rig.clock.advance_ms(STALL_MS)
    rig.streams.tick()
    assert "no progress" in stream.failure.message
    assert rig.store.statistics().readers == 1
    rig.hold(False)
    rig.streams.tick()
    assert (rig.store.statistics().readers, rig.streams.is_busy) == (0, False)


def test_stream_ends_only_if_the_store_grows_into_the_last_free_space(rig):
    stream = rig.open()
    rig.disk.fill_after(256 * limits.MIB)
    rig.write()
    rig.streams.tick()
    assert stream.failure is None
    rig.disk.fill_after(256 * limits.MIB - 1)
    later = rig.open()
    assert isinstance(stream.failure, DiskFull)
    assert later.failure is None, "the file has not grown since this stream was opened"
    rig.disk.fill_after(100 * limits.MIB)
    with pytest.raises(DiskFull):
        rig.open()
