import errno
from types import SimpleNamespace

import pytest

from tests.unit.raft.rig import content, fill, open_test_journal, segment_paths
from tq import limits
from tq.errors import DataDamaged, InternalError, StorageFailed
from tq.raft.log.journal import FIRST_BASE_INDEX, LOW_DISK_SEGMENT_BYTES, Journal
from tq.raft.log.records import HEADER_BYTES, RECORD_HEADER_BYTES, scan_segment
from tq.raft.log.segments import PREALLOCATED_BYTES, resync_segment
from tq.sim.disk import PowerLoss, SimDisk
from tq.sim.random import SeededRandom

RECORD = RECORD_HEADER_BYTES + 51  # The size of each record that ``fill`` writes.


def stored(journal: Journal) -> list[tuple[int, int, bytes]]:
    return [
        (index, journal.term_at(index), journal.read_payload(index))
        for index in range(journal.base_index + 1, journal.last_index + 1)
    ]


def expected(first: int, last: int, term: int = 1) -> list[tuple[int, int, bytes]]:
    return [(index, term, b"\x01" + content(index)) for index in range(first, last + 1)]


def reopened(disk: SimDisk, **options) -> Journal:
    disk.crash()
    return open_test_journal(disk, **options)


# ---- basic storage -----------------------------------------------------------------------------------


def test_empty_disk_gets_empty_log():
    journal = open_test_journal(SimDisk())
    assert (journal.base_index, journal.last_index, journal.durable_index, journal.term) == (FIRST_BASE_INDEX, 1, 1, 0)
    assert stored(journal) == []


def test_entries_term_and_vote_survive_power_loss():
    disk = SimDisk()
    journal = open_test_journal(disk)
    fill(journal, 3)
    journal.set_term(4, None)
    fill(journal, 20, term=4)
    journal.set_term(6, "n2")
    journal.sync()
    disk.power_loss(SeededRandom(1))
    journal = open_test_journal(disk)
    assert stored(journal) == expected(2, 4) + expected(5, 24, term=4)
    assert (journal.term, journal.vote, journal.durable_index, journal.last_term) == (6, "n2", 24, 4)
    assert [journal.term_at(index) for index in (1, 2, 4, 5, 24)] == [0, 1, 1, 4, 4]


def test_nothing_is_durable_before_the_sync():
    journal = open_test_journal(SimDisk())
    fill(journal, 1)
    fill(journal, 2, synced=False)
    assert (journal.last_index, journal.durable_index, journal.needs_sync) == (4, 2, True)
    job = journal.begin_sync()
    fill(journal, 1, synced=False)
    assert journal.durable_index == 2
    job.run()
    assert journal.durable_index == 2
    journal.end_sync(job, None)
    assert (journal.last_index, journal.durable_index, journal.needs_sync) == (5, 4, True)


def test_small_writes_rarely_change_the_file_size():
    disk = SimDisk()
    journal = open_test_journal(disk, segment_bytes=1 << 20)
    file, sizes = disk.open(segment_paths(disk)[0]), set()
    for _ in range(1_000):
        fill(journal, 1)
        sizes.add(file.size())
    assert len(sizes) == 2
    assert stored(reopened(disk)) == expected(2, 1_001)


@pytest.mark.parametrize("seed", range(20))
def test_preallocated_space_is_removed_before_the_next_segment(monkeypatch, seed):
    """A nearly full disk ends a segment early. Zeros at the end of any segment but the last would be corruption."""
    monkeypatch.setattr("tq.raft.log.journal.LOW_DISK_SEGMENT_BYTES", 2 * RECORD)
    disk = SimDisk()
    journal = open_test_journal(disk, segment_bytes=1 << 20)
    fill(journal, 3)
    journal.is_disk_low = True
    fill(journal, 1)
    assert len(segment_paths(disk)) == 2
    disk.power_loss(SeededRandom(seed))
    assert stored(open_test_journal(disk)) == expected(2, 5)


def test_entries_survive_in_preallocated_space_after_a_truncation():
    disk = SimDisk()
    journal = open_test_journal(disk, segment_bytes=1 << 20)
    fill(journal, 5)
    journal.truncate_from(4)
    fill(journal, 1, term=2)
    assert disk.open(segment_paths(disk)[0]).size() == HEADER_BYTES + 3 * RECORD + PREALLOCATED_BYTES
    assert stored(reopened(disk)) == expected(2, 3) + expected(4, 4, term=2)


def test_large_write_preallocates_nothing():
    disk = SimDisk()
    fill(open_test_journal(disk, segment_bytes=1 << 20), 1, size=50_000)
    assert disk.open(segment_paths(disk)[0]).size() == HEADER_BYTES + RECORD_HEADER_BYTES + 50_001


@pytest.mark.parametrize("is_quota", [False, True])
def test_preallocation_leaves_the_last_free_space(monkeypatch, is_quota):
    """A broker must start on a nearly full disk. The free space that a disk reports ignores quotas."""
    disk = SimDisk()
    journal = open_test_journal(disk, segment_bytes=1 << 20)
    journal.set_term(1, "n1")
    journal.sync()
    free_bytes = 4_096 if is_quota else 2 * PREALLOCATED_BYTES
    disk.fill_after(free_bytes)
    with monkeypatch.context() as patch:
        if is_quota:
            patch.setattr(disk, "free_bytes", lambda: 1 << 40)
        fill(journal, 3)
    assert disk.free_bytes() == free_bytes - 3 * RECORD
    assert stored(reopened(disk)) == expected(2, 4)


def test_scan_ends_if_the_segment_shrinks(monkeypatch):
    """``tq doctor`` scans the log of a running broker."""
    disk = SimDisk()
    fill(open_test_journal(disk, segment_bytes=1 << 20), 3)
    file = disk.open(segment_paths(disk)[0])
    old_size = file.size()
    file.truncate(HEADER_BYTES + 3 * RECORD)
    monkeypatch.setattr(file, "size", lambda: old_size)
    scan = scan_segment(file)
    assert (scan.last_index, scan.end) == (4, scan.size)


def test_batch_takes_one_write_and_one_sync():
    disk = SimDisk()
    journal = open_test_journal(disk, segment_bytes=1 << 20)
    fill(journal, 1)
    steps = disk.steps
    fill(journal, 500, synced=False)
    journal.sync()
    assert disk.steps == steps + 2
    assert journal.durable_index == 502


def test_term_change_needs_sync_and_precedes_entries():
    disk = SimDisk()
    journal = open_test_journal(disk)
    journal.set_term(3, "n1")
    assert journal.needs_sync
    journal.sync()
    assert not journal.needs_sync
    journal.set_term(4, "n1")
    fill(journal, 1, term=4, synced=False)
    disk.stop_at(disk.steps + 4)  # the second copy of term and vote
    with pytest.raises(PowerLoss):
        journal.sync()
    disk.power_loss(SeededRandom(1))
    journal = open_test_journal(disk)
    assert journal.last_index == 1
    assert journal.term in (3, 4)


def test_term_set_during_sync_needs_another_sync():
    disk = SimDisk()
    journal = open_test_journal(disk)
    journal.set_term(3, "n1")
    job = journal.begin_sync()
    journal.set_term(4, None)
    job.run()
    journal.end_sync(job, None)
    assert journal.needs_sync
    journal.sync()
    disk.power_loss(SeededRandom(1))
    assert open_test_journal(disk).term == 4


def test_payloads_are_read_back_and_memory_is_bounded():
    journal = open_test_journal(SimDisk(), tail_bytes=200)
    fill(journal, 60)
    assert journal.statistics().tail_bytes <= 200
    assert journal.get_cached(2) is None
    assert journal.get_cached(61) is not None
    assert stored(journal) == expected(2, 61)


def test_small_entries_are_evicted_by_their_number(monkeypatch):
    monkeypatch.setattr(limits, "JOURNAL_TAIL_ENTRIES_MAX", 3)
    journal = open_test_journal(SimDisk(), tail_bytes=1 << 20)
    fill(journal, 10)
    assert [index for index in range(2, 12) if journal.get_cached(index)] == [9, 10, 11]
    assert stored(journal) == expected(2, 11)


@pytest.mark.parametrize(("free_segments", "kept"), [(20, 12), (2, 7), (0, 6), (-12, 1)])
def test_compaction_on_a_full_disk_counts_the_space_that_it_frees(free_segments, kept):
    journal = open_test_journal(SimDisk(), segment_bytes=1)
    for _ in range(12):
        fill(journal, 1)
    size, count = journal.statistics().bytes, journal.statistics().segments
    journal.compact(journal.durable_index, 1 << 30, size + free_segments * size // count)
    assert abs(journal.statistics().segments - kept) <= 1


def test_unsynced_entries_stay_in_memory():
    journal = open_test_journal(SimDisk(), tail_bytes=10)
    fill(journal, 20, synced=False)
    assert stored(journal) == expected(2, 21)
    journal.sync()
    assert journal.statistics().tail_bytes == 0
    assert stored(journal) == expected(2, 21)


def test_entries_appended_during_sync_stay_in_memory():
    journal = open_test_journal(SimDisk(), tail_bytes=0)
    fill(journal, 3, synced=False)
    job = journal.begin_sync()
    fill(journal, 3, synced=False)
    job.run()
    journal.end_sync(job, None)
    assert [journal.get_cached(index) is None for index in range(2, 8)] == [True] * 3 + [False] * 3
    assert stored(journal) == expected(2, 7)


@pytest.mark.parametrize(("index", "term", "payload"), [(4, 1, b"\x01"), (2, 1, b"\x01"), (3, 0, b"\x01"), (3, 1, b"")])
def test_out_of_order_append_is_a_bug(index, term, payload):
    journal = open_test_journal(SimDisk())
    fill(journal, 1)
    with pytest.raises(InternalError):
        journal.append(payload, index, term)


@pytest.mark.parametrize(("term", "vote"), [(2, "n1"), (3, "n2"), (3, None)])
def test_term_is_monotonic_and_vote_is_final(term, vote):
    journal = open_test_journal(SimDisk())
    journal.set_term(3, "n1")
    with pytest.raises(InternalError):
        journal.set_term(term, vote)


def test_concurrent_sync_is_rejected():
    journal = open_test_journal(SimDisk())
    fill(journal, 1, synced=False)
    journal.begin_sync()
    with pytest.raises(InternalError):
        journal.begin_sync()


# ---- the commit index ------------------------------------------------------------------------------


def test_the_commit_index_is_stored_with_the_next_entries():
    disk = SimDisk()
    journal = open_test_journal(disk)
    fill(journal, 4)
    journal.set_commit(4)
    fill(journal, 1)
    assert reopened(disk).commit_index == 4


def test_a_new_segment_commits_no_entries():
    disk = SimDisk()
    journal = open_test_journal(disk)
    fill(journal, 4)
    journal.set_commit(4)
    fill(journal, 40)
    assert journal.statistics().segments > 1
    assert reopened(disk).commit_index == 4


@pytest.mark.parametrize("seed", range(30))
def test_the_stored_commit_index_never_runs_ahead_of_the_log(seed):
    """An entry that a majority committed may be unsynced locally, so the stored index must not cover it."""
    disk = SimDisk()
    journal = open_test_journal(disk)
    fill(journal, 3)
    fill(journal, 5, synced=False)
    journal.set_commit(9)
    job = journal.begin_sync()
    disk.stop_at(disk.steps + 2)
    with pytest.raises(PowerLoss):
        job.run()
    disk.power_loss(SeededRandom(seed))
    journal = open_test_journal(disk)
    assert 4 <= journal.last_index <= 9
    assert journal.commit_index <= 4
    assert journal.durable_index == journal.last_index


def test_applied_entries_count_as_committed():
    disk = SimDisk()
    fill(open_test_journal(disk), 5)
    assert reopened(disk, floor=6).commit_index == 6


# ---- segments, compaction ------------------------------------------------------------------------------


def test_segments_roll_and_are_read_as_one_log():
    disk = SimDisk()
    fill(open_test_journal(disk), 40)
    assert len(segment_paths(disk)) > 4
    journal = reopened(disk)
    assert stored(journal) == expected(2, 41)
    assert journal.statistics().bytes == sum(len(disk.synced(path) or b"") for path in segment_paths(disk))


def test_bytes_after_entry_are_counted():
    journal = open_test_journal(SimDisk())
    for _ in range(30):
        fill(journal, 1)
    assert journal.statistics().segments > 1
    assert [journal.bytes_after(31 - count) for count in (0, 1, 5, 30)] == [0, RECORD, 5 * RECORD, 30 * RECORD]


def test_compaction_drops_whole_segments_and_keeps_a_base():
    disk = SimDisk()
    journal = open_test_journal(disk)
    fill(journal, 10)
    fill(journal, 30, term=2)
    before = journal.statistics()
    removed = journal.compact(30)
    journal.sync()
    assert removed > 2
    assert journal.statistics().segments == before.segments - removed
    base = journal.base_index
    assert 20 < base <= 30
    assert (journal.base_term, journal.term_at(base)) == (2, 2)
    assert stored(journal) == expected(base + 1, 41, term=2)
    with pytest.raises(InternalError):
        journal.term_at(base - 1)
    with pytest.raises(InternalError):
        journal.read_payload(base)
    journal = reopened(disk, floor=30)
    assert journal.base_index == base
    assert stored(journal) == expected(base + 1, 41, term=2)
    fill(journal, 3, term=2)
    assert reopened(disk, floor=30).last_index == 44


def test_compaction_keeps_last_segment_and_later_entries():
    journal = open_test_journal(SimDisk())
    fill(journal, 40)
    assert journal.compact(1) == 0
    journal.compact(41)
    journal.sync()
    assert journal.statistics().segments == 1
    assert journal.base_index < 41
    with pytest.raises(InternalError, match="not durable"):
        journal.compact(42)


@pytest.mark.parametrize("seed", range(6))
def test_compaction_is_safe_at_every_step(seed):
    """An interrupted compaction never wipes the log."""
    steps = 0
    while True:
        disk = SimDisk()
        journal = open_test_journal(disk)
        fill(journal, 40)
        steps += 1
        disk.stop_at(disk.steps + steps)
        try:
            journal.compact(35)
            journal.sync()
            break
        except PowerLoss:
            disk.power_loss(SeededRandom(seed))
        journal = open_test_journal(disk, floor=35)
        assert stored(journal) == expected(journal.base_index + 1, 41)
        assert journal.base_index <= 35
    assert steps > 8


# ---- corruption and torn writes ------------------------------------------------------------------------


def test_torn_tail_is_truncated_at_any_length():
    disk = SimDisk()
    journal = open_test_journal(disk, segment_bytes=1 << 20)
    fill(journal, 5)
    path = segment_paths(disk)[0]
    full_size = HEADER_BYTES + 5 * RECORD
    for size in range(full_size - 1, full_size - RECORD - 1, -1):
        twin = disk.clone()
        twin.open(path).truncate(size)
        journal = open_test_journal(twin)
        assert stored(journal) == expected(2, 5)
        fill(journal, 2)
        assert stored(reopened(twin)) == expected(2, 7)


@pytest.mark.parametrize("which", [0, 1, 2])
@pytest.mark.parametrize("at", [0, 5, 9, 13, 21, 29, 37, 44, RECORD - 1])
def test_corrupt_synced_record_is_fatal_and_located(which, at):
    disk = SimDisk()
    journal = open_test_journal(disk, segment_bytes=1 << 20)
    fill(journal, 4)  # the fourth record proves that the third was synced
    disk.crash()
    path = segment_paths(disk)[0]
    disk.flip_bit(path, HEADER_BYTES + which * RECORD + at)
    with pytest.raises(DataDamaged) as caught:
        open_test_journal(disk)
    text = caught.value.message
    assert f"{path} at offset {HEADER_BYTES + which * RECORD}: entry {2 + which} was synced" in text
    assert "restore a backup" in text
    assert "`tq cluster rebuild`" in text


def test_incomplete_record_that_the_store_has_applied_is_corruption():
    disk = SimDisk()
    fill(open_test_journal(disk), 4)
    disk.crash()
    disk.open(segment_paths(disk)[0]).truncate(HEADER_BYTES + 3 * RECORD + 50)
    with pytest.raises(DataDamaged, match="entry 5 was synced"):
        open_test_journal(disk, floor=5)
    assert open_test_journal(disk, floor=4).last_index == 4


def test_corrupt_end_of_earlier_segment_is_detected():
    disk = SimDisk()
    journal = open_test_journal(disk)
    fill(journal, 6)
    fill(journal, 1)
    first, _second = segment_paths(disk)
    disk.crash()
    file = disk.open(first)
    file.truncate(file.size() - 1)
    with pytest.raises(DataDamaged, match="entry 7 was synced"):
        open_test_journal(disk)


@pytest.mark.parametrize("which", [0, 1, 2])
def test_missing_segment_is_corruption(which):
    disk = SimDisk()
    fill(open_test_journal(disk), 24)
    paths = segment_paths(disk)
    assert len(paths) == 4
    disk.crash()
    disk.remove(paths[which])
    with pytest.raises(DataDamaged, match="starts after"):
        open_test_journal(disk)


def test_missing_applied_last_segment_is_corruption():
    disk = SimDisk()
    fill(open_test_journal(disk), 24)
    disk.crash()
    disk.remove(segment_paths(disk)[-1])
    with pytest.raises(DataDamaged, match="the log ends at entry"):
        open_test_journal(disk, floor=25)


def test_lost_journal_is_not_treated_as_new():
    disk = SimDisk()
    fill(open_test_journal(disk), 3)
    disk.crash()
    for path in segment_paths(disk):
        disk.remove(path)
    with pytest.raises(DataDamaged, match="no segments"):
        open_test_journal(disk)
    with pytest.raises(DataDamaged, match="no segments"):
        open_test_journal(SimDisk(), floor=3)


@pytest.mark.parametrize("entries", [0, 3])
def test_lost_term_files_are_detected(entries):
    disk = SimDisk()
    fill(open_test_journal(disk), entries)
    disk.crash()
    for name in ("raft/term-a", "raft/term-b"):
        disk.flip_bit(name, 20)
    with pytest.raises(DataDamaged, match="term and vote"):
        open_test_journal(disk)


def test_term_files_older_than_log_are_corruption():
    disk = SimDisk()
    journal = open_test_journal(disk)
    fill(journal, 1)
    old = {name: disk.synced(name) for name in ("raft/term-a", "raft/term-b")}
    fill(journal, 1, term=2)
    disk.crash()
    for name, data in old.items():
        file = disk.open(name)
        file.truncate(0)
        file.append(data or b"")
    with pytest.raises(DataDamaged, match="entries of term 2, but the stored term is 1"):
        open_test_journal(disk)


def test_corrupt_header_and_renamed_segment_are_detected():
    disk = SimDisk()
    fill(open_test_journal(disk), 3)
    disk.crash()
    twin = disk.clone()
    path = segment_paths(disk)[0]
    disk.flip_bit(path, 9)
    with pytest.raises(DataDamaged, match="header has a checksum mismatch"):
        open_test_journal(disk)
    twin.rename(path, "raft/00000000000000000009.seg")
    with pytest.raises(DataDamaged, match="starts after entry 1"):
        open_test_journal(twin)


def test_log_starting_after_applied_index_is_corruption():
    disk = SimDisk()
    journal = open_test_journal(disk)
    fill(journal, 40)
    journal.compact(41)
    journal.sync()
    with pytest.raises(DataDamaged, match="the store has applied only entry 3"):
        reopened(disk, floor=3)


def test_entry_corrupted_at_runtime_is_not_returned():
    disk = SimDisk()
    journal = open_test_journal(disk, tail_bytes=0, segment_bytes=1 << 20)
    fill(journal, 5)
    disk.flip_bit(segment_paths(disk)[0], HEADER_BYTES + RECORD + 60)
    with pytest.raises(DataDamaged, match="entry 3 is corrupt"):
        journal.read_payload(3)


# ---- disk failures -------------------------------------------------------------------------------------


def assert_refuses_everything(journal: Journal) -> None:
    last = journal.last_index
    for attempt in (
        lambda: journal.append(b"\x01", last + 1, journal.term),
        journal.begin_sync,
        lambda: journal.compact(1),
        lambda: journal.truncate_from(last),
        lambda: journal.reset(last + 1, journal.term),
    ):
        with pytest.raises(StorageFailed, match="node is stopping"):
            attempt()


@pytest.mark.parametrize("after", range(3))
def test_failed_truncation_fails_journal_and_leaves_no_gap(after):
    disk = SimDisk()
    journal = open_test_journal(disk)
    fill(journal, 18)
    disk.fail_sync(after=after)
    with pytest.raises(StorageFailed):
        journal.truncate_from(5)
    assert_refuses_everything(journal)
    journal = reopened(disk)
    assert stored(journal) == expected(2, max(4, journal.last_index))


def test_full_disk_fails_journal_without_durable_changes():
    disk = SimDisk()
    journal = open_test_journal(disk)
    disk.fill_after(1 << 20)  # Nothing is preallocated, so every record needs free space.
    fill(journal, 2)
    disk.fill_after(30)
    fill(journal, 1, synced=False)
    with pytest.raises(StorageFailed, match="no space left") as caught:
        journal.sync()
    assert caught.value.detail["errno"] == errno.ENOSPC
    assert journal.durable_index == 3
    disk.fill_after(1 << 30)
    assert_refuses_everything(journal)
    assert stored(reopened(disk)) == expected(2, 3)


@pytest.mark.parametrize("after", range(5))
def test_failed_sync_is_fatal_and_not_retried(after):
    """Covers the term files, a new segment, its directory and the entries."""
    disk = SimDisk()
    journal = open_test_journal(disk)
    fill(journal, 6)  # the segment is full
    journal.set_term(9, "n1")
    fill(journal, 1, term=9, synced=False)
    disk.fail_sync(after=after)
    with pytest.raises(StorageFailed):
        journal.sync()
    syncs = disk.syncs
    assert journal.durable_index == 7
    assert_refuses_everything(journal)
    assert disk.syncs == syncs


def test_reopen_after_failed_sync_rewrites_tail():
    """The entry is in the page cache but not on disk."""
    disk = SimDisk()
    journal = open_test_journal(disk)
    fill(journal, 2)
    fill(journal, 1, synced=False)
    disk.fail_sync()
    with pytest.raises(StorageFailed):
        journal.sync()
    journal = reopened(disk)
    assert journal.durable_index == 4  # read from the page cache and rewritten
    disk.power_loss(SeededRandom(3))
    assert stored(open_test_journal(disk)) == expected(2, 4)


def test_segment_that_shrinks_during_its_rewrite_is_reported():
    file = SimDisk().open("segment", create=True)
    segment = SimpleNamespace(path="segment", file=file, end=100, last_index=1, span=lambda _index: (0, 100))
    with pytest.raises(OSError, match="segment"):
        resync_segment(segment, 0)


def test_disk_failure_during_open_is_reported():
    disk = SimDisk()
    fill(open_test_journal(disk), 2)
    for after in range(5):
        disk.crash()
        disk.fail_sync(after=after)
        with pytest.raises(StorageFailed, match="cannot open the journal"):
            open_test_journal(disk)
    assert stored(reopened(disk)) == expected(2, 3)


def test_journal_opens_on_full_disk():
    """A node with a full disk must start and vote, or no data could be deleted to free space."""
    disk = SimDisk()
    journal = open_test_journal(disk)
    disk.fill_after(1 << 20)
    journal.set_term(1, "n1")
    fill(journal, 2)
    fill(journal, 3, synced=False)
    disk.fill_after(2 * RECORD + 10)
    with pytest.raises(StorageFailed, match="no space"):
        journal.sync()
    disk.crash()
    assert disk.free_bytes() == 0
    journal = open_test_journal(disk)
    assert stored(journal) == expected(2, 5)
    assert disk.free_bytes() == 10, "of what was half written"
    disk.fill_after(0)
    journal.set_term(2, "n2")
    journal.sync()
    disk.power_loss(SeededRandom(1))
    journal = open_test_journal(disk)
    assert stored(journal) == expected(2, 5)
    assert (journal.term, journal.vote) == (2, "n2")


def test_open_rewrites_only_possibly_unsynced_data():
    """Otherwise every start would rewrite durable data and put it at risk."""
    disk = SimDisk()
    journal = open_test_journal(disk, segment_bytes=1 << 20)
    for _ in range(5):
        fill(journal, 2)
    (path,) = segment_paths(disk)
    seen = []
    real_open = disk.open

    def watched(path_, **options):
        file = real_open(path_, **options)
        write = file.write
        file.write = lambda offset, data: (seen.append((path_, offset, len(data))), write(offset, data))
        return file

    disk.crash()
    disk.open = watched
    assert stored(open_test_journal(disk)) == expected(2, 11)
    assert [entry[1:] for entry in seen if entry[0] == path] == [(HEADER_BYTES + 9 * RECORD, RECORD)]


def test_lost_syncs_are_detected_by_applied_index():
    """If syncs do nothing, only the store's state reveals the loss, and the journal refuses to open."""
    detected = 0
    for seed in range(20):
        disk = SimDisk()
        journal = open_test_journal(disk, segment_bytes=1 << 20)
        fill(journal, 2)
        disk.skip_syncs_when(lambda: True)
        fill(journal, 10)
        disk.power_loss(SeededRandom(seed))
        disk.skip_syncs_when(None)
        try:
            journal = open_test_journal(disk, floor=13)
        except DataDamaged:
            detected += 1
        else:
            assert stored(journal) == expected(2, 13)
    assert detected > 10


# ---- truncation --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("index", [2, 7, 8, 20, 41, 44])
def test_truncate_and_append_in_new_term(index):
    disk = SimDisk()
    journal = open_test_journal(disk)
    fill(journal, 40)
    fill(journal, 3, synced=False)
    journal.truncate_from(index)
    assert (journal.last_index, journal.durable_index) == (index - 1, min(41, index - 1))
    assert stored(journal) == expected(2, index - 1)
    fill(journal, 2, term=3)
    want = expected(2, index - 1) + expected(index, index + 1, term=3)
    assert stored(journal) == want
    disk.power_loss(SeededRandom(index))
    assert stored(open_test_journal(disk)) == want


def test_committed_entries_are_never_truncated():
    journal = open_test_journal(SimDisk())
    fill(journal, 10)
    journal.set_commit(5)
    with pytest.raises(InternalError, match="committed 5"):
        journal.truncate_from(5)
    with pytest.raises(InternalError):
        journal.truncate_from(12)


@pytest.mark.parametrize("seed", range(20))
def test_truncation_is_safe_at_every_step(seed):
    """The log ends up as a prefix of either the old or the new log, never a mixture.

    The truncated entries have a higher term than their replacements, so term order cannot reveal a mixture.
    """
    old = expected(2, 14) + expected(15, 31, term=4)
    new = expected(2, 14) + expected(15, 24, term=3)
    steps = 0
    while True:
        disk = SimDisk()
        journal = open_test_journal(disk, segment_bytes=2_000)
        fill(journal, 13)
        fill(journal, 17, term=4)
        journal.set_term(5, None)
        journal.sync()
        steps += 1
        disk.stop_at(disk.steps + steps)
        try:
            journal.truncate_from(15)
            for index in range(15, 25):
                journal.append(b"\x01" + content(index), index, 3)
            journal.sync()
            break
        except PowerLoss:
            disk.power_loss(SeededRandom(seed * 100 + steps))
        recovered = stored(open_test_journal(disk))
        assert recovered in (old[: len(recovered)], new[: len(recovered)])
        assert len(recovered) >= 13
    assert steps > 5


# ---- creation -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(40))
def test_creation_is_safe_at_every_step(seed):
    steps = 0
    while True:
        disk = SimDisk()
        steps += 1
        disk.stop_at(steps)
        try:
            fill(open_test_journal(disk), 1)
            break
        except PowerLoss:
            disk.power_loss(SeededRandom(seed * 100 + steps))
        journal = open_test_journal(disk)
        fill(journal, 1)
        assert stored(journal)[0] == (2, 1, b"\x01" + content(2))
    assert steps > 15


def test_temporary_copies_are_removed():
    disk = SimDisk()
    fill(open_test_journal(disk), 2)
    disk.open(segment_paths(disk)[0] + ".tmp", create=True).append(b"half")
    assert stored(reopened(disk)) == expected(2, 3)
    assert not [name for name in disk.list("raft") if name.endswith(".tmp")]


def test_disk_saving_mode_allows_early_compaction():
    journal = open_test_journal(SimDisk(), segment_bytes=1 << 30)
    fill(journal, 3, size=LOW_DISK_SEGMENT_BYTES // 2)
    assert journal.compact(journal.last_index) == 0
    journal.is_disk_low = True
    fill(journal, 1)
    assert journal.compact(journal.last_index) == 1
    assert journal.statistics().bytes < 200


# ---- batch reads -------------------------------------------------------------------------------------------


def test_batch_read_spans_segments_and_memory():
    journal = open_test_journal(SimDisk(), segment_bytes=300, tail_bytes=200)
    fill(journal, 20)
    fill(journal, 2, synced=False)
    assert journal.get_cached(3) is None
    assert journal.get_cached(23) is not None
    assert journal.read_payloads(2, 22) == [journal.read_payload(index) for index in range(2, 24)]
    assert journal.read_payloads(7, 3) == [journal.read_payload(index) for index in range(7, 10)]
    assert journal.read_payloads(7, 0) == []


def test_batch_read_detects_corrupt_entry():
    disk = SimDisk()
    journal = open_test_journal(disk, segment_bytes=3_000, tail_bytes=0)
    fill(journal, 20)
    disk.flip_bit(segment_paths(disk)[0], 40 + 3 * 95 + 60)
    with pytest.raises(DataDamaged, match="entry 5 is corrupt"):
        journal.read_payloads(2, 10)
