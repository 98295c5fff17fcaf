"""Recovery discards everything that a power loss can leave, and nothing that a flipped bit has changed."""

import itertools

import pytest

from tests.unit.raft.rig import fill, open_test_journal, segment_paths
from tq.errors import DataDamaged
from tq.raft.log.journal import Journal
from tq.raft.log.records import HEADER_BYTES, RECORD_HEADER_BYTES, SegmentHeader, encode_records
from tq.raft.log.recovery import open_journal
from tq.raft.log.torn_writes import SECTOR_BYTES, could_be_torn
from tq.raft.offline_reader import OfflineLogReader
from tq.sim.disk import PowerLoss, SimDisk
from tq.sim.random import SeededRandom

HEADER = SegmentHeader(1, 0, b"markSALT")
INDEX = 7
LARGE_SEGMENT_BYTES = 1 << 20
TEXT = b"\x01" + b"text" * 10 + b"."
PREALLOCATED = bytes(3_000)


def record(payload: bytes, header: SegmentHeader = HEADER, index: int = INDEX) -> bytes:
    return b"".join(encode_records(header, [(payload, index, 1)], 0, 0))


def flipped(data: bytes, bit: int) -> bytes:
    changed = bytearray(data)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


def ending_at(payload: bytes, past_boundary: int) -> tuple[bytes, int]:
    """Return the payload and the offset at which its record ends that many bytes after a sector boundary."""
    return payload, (past_boundary - RECORD_HEADER_BYTES - len(payload)) % SECTOR_BYTES


RECORDS = {
    "plain": (TEXT, 40),
    "sector of zeros": (b"\x01" + bytes(SECTOR_BYTES + 4) + b".", SECTOR_BYTES - RECORD_HEADER_BYTES - 3),
    "ends at a boundary": ending_at(TEXT, 0),
    **{f"ends in {count} zeros": ending_at(TEXT + bytes(count), count) for count in (1, 3, 4, 20)},
    **{f"boundary at header byte {at}": (TEXT, SECTOR_BYTES - at) for at in (1, 4, 6, 9, 12, 13, 40)},
}
FOLLOWERS = {
    "end of file": b"",
    "preallocated": PREALLOCATED,
    "torn batch": bytes(600) + record(TEXT, index=INDEX + 2),
    "same batch": record(TEXT, index=INDEX + 1) + PREALLOCATED,
}


@pytest.mark.parametrize("rest", FOLLOWERS.values(), ids=FOLLOWERS)
@pytest.mark.parametrize(("payload", "offset"), RECORDS.values(), ids=RECORDS)
def test_no_flipped_bit_passes_for_a_torn_write(payload, offset, rest):
    data = record(payload)
    bits = range(8 * len(data))
    tested = bits if len(data) < 200 else [*bits[:400], *bits[400::13]]
    assert [bit for bit in tested if could_be_torn(HEADER, INDEX, offset, flipped(data, bit) + rest)] == []


def test_mark_that_starts_with_zero_is_no_sign_of_a_torn_write():
    header = SegmentHeader(1, 0, b"\0arkSALT")
    damaged = flipped(record(TEXT, header), 400)
    assert not could_be_torn(header, INDEX, SECTOR_BYTES - 1, damaged + PREALLOCATED)


@pytest.mark.parametrize("follower", ["end of file", "preallocated", "same batch"])
@pytest.mark.parametrize("name", ["plain", "ends in 1 zeros"])
@pytest.mark.parametrize(("start", "garbage"), [(0, b"\xa5" * 60), (0, bytes(44)), (8, b"\x99\x07"), (50, b"garbage")])
def test_overwritten_bytes_are_corruption(name, start, garbage, follower):
    (payload, offset), rest = RECORDS[name], FOLLOWERS[follower]
    data = record(payload)
    assert not could_be_torn(HEADER, INDEX, offset, data[:start] + garbage + data[start + len(garbage) :] + rest)


@pytest.mark.parametrize("last_byte", [b"\x01", b"\x80", b"."])
def test_every_subset_of_lost_sectors_is_a_torn_write(last_byte):
    data = record(b"\x01" + SeededRandom(1).bytes(550) + last_byte)
    for offset in [0, 100, *range(SECTOR_BYTES - 90, SECTOR_BYTES)]:
        bounds = [0, *range(SECTOR_BYTES - offset, len(data), SECTOR_BYTES), len(data)]
        parts = [data[start:end] for start, end in itertools.pairwise(bounds)]
        for kept in itertools.product(*((part, bytes(len(part))) for part in parts)):
            if (torn := b"".join(kept)) != data:
                assert could_be_torn(HEADER, INDEX, offset, torn + PREALLOCATED), offset
                assert could_be_torn(HEADER, INDEX, offset, torn), offset


def test_file_that_ends_early_is_a_torn_write():
    data = record(TEXT + bytes(30))
    assert all(could_be_torn(HEADER, INDEX, 500, data[:size]) for size in range(len(data)))


# ---- recovery ----------------------------------------------------------------------------------------


def open_large(disk: SimDisk) -> Journal:
    return open_test_journal(disk, segment_bytes=LARGE_SEGMENT_BYTES)


def crashed_after_one_batch() -> tuple[SimDisk, str]:
    """Return a disk with the entries 2 to 5, of 1,045 bytes each, and the path of their segment."""
    disk = SimDisk()
    journal = open_large(disk)
    fill(journal, 4, size=1_000, synced=False)
    journal.sync()
    disk.crash()
    return disk, segment_paths(disk)[0]


def test_flipped_bit_in_the_last_batch_stops_the_node_and_changes_nothing():
    disk, path = crashed_after_one_batch()
    disk.flip_bit(path, 4_000)
    steps = disk.steps
    with pytest.raises(DataDamaged, match=f"{path} at offset {HEADER_BYTES + 3 * 1_045}"):
        open_large(disk)
    assert disk.steps == steps
    reader = OfflineLogReader(disk)
    assert (reader.last_index, reader.is_intact) == (4, False)


def test_each_discarded_record_is_reported_once():
    disk, path = crashed_after_one_batch()
    disk.open(path).write(3 * SECTOR_BYTES, bytes(SECTOR_BYTES))
    assert OfflineLogReader(disk).is_intact
    journal = open_large(disk)
    assert journal.last_index == 2
    assert len(journal.repairs) == 3
    assert all(f"entry {index}" in text for index, text in enumerate(journal.repairs, 3))
    disk.power_loss(SeededRandom(1))
    assert open_large(disk).repairs == []


@pytest.mark.parametrize("distance", [0, 9, 100, 5_000])
def test_flipped_bit_in_unused_space_is_harmless(distance):
    disk, path = crashed_after_one_batch()
    disk.flip_bit(path, HEADER_BYTES + 4 * 1_045 + distance)
    assert open_large(disk).last_index == 5


def test_restored_term_file_is_reported():
    disk, _ = crashed_after_one_batch()
    disk.flip_bit("raft/term-b", 17)
    (repair,) = open_large(disk).repairs
    assert "raft/term-b" in repair


def test_corrupt_members_file_stops_the_node_but_not_a_restore():
    disk, _ = crashed_after_one_batch()
    disk.open("raft/members", create=True).append(b"garbage")
    with pytest.raises(DataDamaged, match="raft/members"):
        open_large(disk)
    reader = OfflineLogReader(disk)
    assert (reader.last_index, reader.read_membership()) == (5, None)


def test_corrupt_log_after_a_pending_snapshot_is_not_replaced():
    """The entries after the snapshot may have been acknowledged."""
    disk = SimDisk()
    journal = open_large(disk)
    journal.set_term(1, None)
    journal.reset(50, 1)
    journal.sync()
    fill(journal, 3)
    disk.crash()
    disk.flip_bit(segment_paths(disk)[0], 9)
    with pytest.raises(DataDamaged):
        open_journal(disk, SeededRandom(1), applied_index=50, snapshot=(50, 1))


@pytest.mark.parametrize("seed", range(5))
def test_repeated_power_losses_in_writes_truncations_and_recovery_need_no_operator(seed):
    random, disk = SeededRandom(seed), SimDisk()
    synced: list[bytes] = []

    def recover_and_write() -> None:
        journal = open_large(disk)
        recovered = journal.read_payloads(2, journal.last_index - 1)
        assert recovered[: len(synced)] == synced
        synced[:] = recovered
        while True:
            if synced and random.below(3) == 0:
                del synced[random.below(len(synced)) :]
                journal.truncate_from(len(synced) + 2)
            batch = [TEXT + random.bytes(random.below(900)) + bytes(random.below(700)) for _ in range(3)]
            for payload in batch:
                journal.append(payload, journal.last_index + 1, 0)
            journal.sync()
            synced.extend(batch)

    for _ in range(100):
        disk.stop_at(disk.steps + 1 + random.below(40))
        with pytest.raises(PowerLoss):
            recover_and_write()
        disk.power_loss(random)


def test_truncation_marker_does_not_outlive_recovery():
    """A stale marker would excuse later corruption."""
    disk, path = crashed_after_one_batch()
    journal = open_large(disk)
    disk.stop_at(disk.steps + 3)
    with pytest.raises(PowerLoss):
        journal.truncate_from(3)
    disk.power_loss(SeededRandom(1))
    fill(open_large(disk), 1)
    disk.power_loss(SeededRandom(2))
    disk.flip_bit(path, HEADER_BYTES + 1_045 + 50)
    with pytest.raises(DataDamaged):
        open_large(disk)
