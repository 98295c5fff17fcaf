"""What stands on the disk becomes a journal again, or the node does not start.

Damaged or torn: a bad record in the last segment is the torn tail of a write that was never synced, unless a good
record behind it says that it was, or the store has applied it. Everywhere else a bad record is damage.

The last segment may hold bytes that only the page cache has (its sync failed, or the process died before it). So
what is not known to be durable is written over itself and synced before it counts. Nothing here needs room on the disk:
a node that has filled it must be able to start, or nobody can remove anything.
"""

from __future__ import annotations

from tq import limits
from tq.errors import DataDamaged, StorageFailed
from tq.raft.log.damage_messages import describe_corruption
from tq.raft.log.journal import FIRST_BASE_INDEX, Journal
from tq.raft.log.records import BadHeader, SegmentScan, find_synced_index_after, scan_segment
from tq.raft.log.segments import (
    DIRECTORY,
    SEGMENT_SUFFIX,
    TEMPORARY_SUFFIX,
    Segment,
    new_segment,
    resync_segment,
    segment_path,
)
from tq.raft.log.term_store import TermStore
from tq.raft.log.voter_lists import MembershipHistory, MembershipList, decode
from tq.raft.log.voter_lists import load as load_members
from tq.system import Disk, File, Random

RESTORED_TERM = 1
"""Of the entry that a restored log begins behind."""


def has_journal(disk: Disk) -> bool:
    """An empty folder is none: the disk that belongs there may not be mounted."""
    return disk.exists(DIRECTORY) and bool(disk.list(DIRECTORY))


def open_journal(
    disk: Disk,
    random: Random,
    *,
    applied_index: int,
    segment_bytes: int = limits.JOURNAL_SEGMENT_BYTES,
    tail_bytes_max: int = limits.JOURNAL_TAIL_BYTES_MAX,
    snapshot: tuple[int, int] | None = None,
) -> Journal:
    """Open the journal below ``raft/``, or make it if the disk is empty.

    Args:
        floor_index: the store's checkpointed index: entries up to it were committed, and those behind it are needed.
        snapshot: index and term of one whose installation was cut short. If the log does not begin behind it yet, it
            is begun anew: the snapshot has all that was committed of it.

    Raises:
        DataDamaged: what was synced is not there, or not whole.
        StorageFailed: the disk failed, or is full.
    """
    try:
        if snapshot is not None:
            _reset_to_snapshot(disk, random, *snapshot)
        return _open(disk, random, applied_index, segment_bytes, tail_bytes_max)
    except OSError as error:
        path = error.filename or DIRECTORY
        raise StorageFailed(f"cannot open the journal at {path}: {error.strerror or error}") from error


def _reset_to_snapshot(disk: Disk, random: Random, index: int, term: int) -> None:
    names = disk.list(DIRECTORY)
    paths = [f"{DIRECTORY}/{name}" for name in names if name.endswith(SEGMENT_SUFFIX)]
    terms = TermStore.open(disk, DIRECTORY)
    if terms is None:
        raise DataDamaged(
            describe_corruption(DIRECTORY, 0, "both files that store the term and vote are missing or corrupt")
        )
    try:
        if terms.current.term < term:
            terms.write(term, None)
    finally:
        terms.close()
    if is_log_past_snapshot(disk, paths, index, term):
        return
    for name in reversed(names):
        if name.endswith((SEGMENT_SUFFIX, TEMPORARY_SUFFIX)):
            disk.remove(f"{DIRECTORY}/{name}")
            disk.sync_directory(DIRECTORY)
    new_segment(disk, random, index, term).file.close()


def create_restored_journal(disk: Disk, random: Random, index: int) -> None:
    """An empty log behind entry ``index``, for a state that was restored: what it held before
    is of another cluster. Raises OSError."""
    disk.make_directory(DIRECTORY)
    disk.sync_directory()
    terms = TermStore.create(disk, DIRECTORY)
    terms.write(RESTORED_TERM, None)
    terms.close()
    disk.sync_directory(DIRECTORY)
    new_segment(disk, random, index, RESTORED_TERM).file.close()


def is_log_past_snapshot(disk: Disk, paths: list[str], index: int, term: int) -> bool:
    """Whether the log in the segments ``paths`` has that entry, or begins behind a later one: then it is newer than a
    snapshot of it, and what stands behind it may have been acknowledged. Else it counts no more."""
    before = [path for path in paths if path <= segment_path(index)]
    if not before:
        return bool(paths)
    file = disk.open(before[-1])
    try:
        scan = scan_segment(file)
    except BadHeader:
        return False
    finally:
        file.close()
    terms = [scan.header.base_term, *(known for first, known in scan.terms if first <= index)]
    return scan.last_index >= index and terms[-1] == term


def _open(disk: Disk, random: Random, floor_index: int, segment_bytes: int, tail_bytes_max: int) -> Journal:
    disk.make_directory(DIRECTORY)
    disk.sync_directory()
    names = disk.list(DIRECTORY)
    for name in names:
        if name.endswith(TEMPORARY_SUFFIX):
            disk.remove(f"{DIRECTORY}/{name}")
    paths = [f"{DIRECTORY}/{name}" for name in names if name.endswith(SEGMENT_SUFFIX)]
    terms = TermStore.open(disk, DIRECTORY) if any(name.startswith("term-") for name in names) else None
    if not paths:
        return _create(disk, random, floor_index, terms, segment_bytes, tail_bytes_max)
    segments, scans = _load(disk, paths, floor_index)
    if terms is None:
        raise DataDamaged(
            describe_corruption(DIRECTORY, 0, "both files that store the term and vote are missing or corrupt")
        )
    runs = [(scans[0].header.base_index, scans[0].header.base_term)]
    for scan in scans:
        runs += scan.terms
    if runs[-1][1] > terms.current.term:
        text = f"the log has entries of term {runs[-1][1]}, but the stored term is {terms.current.term}"
        raise DataDamaged(describe_corruption(f"{DIRECTORY}/term-a", 0, text))
    commit_index = max(
        scans[0].header.base_index, max(scan.commit_index for scan in scans), floor_index
    )  # below: compacted
    journal = Journal(disk, random, terms, segments, runs, commit_index, segment_bytes, tail_bytes_max)
    entries = [index for scan in scans for index in scan.membership_indexes]
    journal.membership = MembershipHistory(
        disk, load_members(disk), [read_membership(journal, index) for index in entries]
    )
    return journal


def read_membership(journal: Journal, index: int) -> MembershipList:
    try:
        return decode(journal.read_payload(index), index)
    except ValueError as error:
        raise DataDamaged(
            describe_corruption(DIRECTORY, 0, f"entry {index} has an invalid membership list ({error})")
        ) from error


def _create(
    disk: Disk, random: Random, floor_index: int, terms: TermStore | None, segment_bytes: int, tail_bytes_max: int
) -> Journal:
    if floor_index > 0 or (terms is not None and terms.current.term > 0):
        raise DataDamaged(
            describe_corruption(
                DIRECTORY, 0, f"the journal has no segments, but the store has applied entry {floor_index}"
            )
        )
    if terms is None:
        terms = TermStore.create(disk, DIRECTORY)
        disk.sync_directory(DIRECTORY)  # before the segment: where one is, term and vote must be
    segment = new_segment(disk, random, FIRST_BASE_INDEX, 0)
    runs = [(FIRST_BASE_INDEX, 0)]
    journal = Journal(disk, random, terms, [segment], runs, FIRST_BASE_INDEX, segment_bytes, tail_bytes_max)
    journal.membership = MembershipHistory(
        disk, load_members(disk), []
    )  # a node that was added begins with the list that has it
    return journal


def _load(disk: Disk, paths: list[str], floor_index: int) -> tuple[list[Segment], list[SegmentScan]]:
    segments: list[Segment] = []
    scans: list[SegmentScan] = []
    for path in paths:
        file = disk.open(path)
        try:
            scan = scan_segment(file)
        except BadHeader as error:
            raise DataDamaged(describe_corruption(path, 0, str(error))) from error
        header = scan.header
        if path != segment_path(header.base_index):
            raise DataDamaged(
                describe_corruption(
                    path, 0, f"the file name does not match the header, which starts after entry {header.base_index}"
                )
            )
        if scans and (header.base_index, header.base_term) != (scans[-1].last_index, scans[-1].last_term):
            text = (
                f"the segment starts after entry {header.base_index}, but the previous segment ends at entry "
                f"{scans[-1].last_index}"
            )
            raise DataDamaged(describe_corruption(path, 0, text))
        if scan.end < scan.size:
            _validate_tail(file, scan, path, floor_index, is_last=path == paths[-1])
        segments.append(Segment(path, file, header, scan.offsets, scan.end))
        scans.append(scan)
    first, last = scans[0].header.base_index, scans[-1].last_index
    if last < floor_index:
        text = f"the log ends at entry {last}, but the store has applied entry {floor_index}"
        raise DataDamaged(describe_corruption(paths[-1], scans[-1].end, text))
    if first > max(floor_index, FIRST_BASE_INDEX):
        text = f"the log starts after entry {first}, but the store has applied only entry {floor_index}"
        raise DataDamaged(describe_corruption(paths[0], 0, text))
    resync_segment(disk, segments[-1], max(floor_index, scans[-1].durable_index))
    return segments, scans


def _validate_tail(file: File, scan: SegmentScan, path: str, floor_index: int, *, is_last: bool) -> None:
    """Raise DataDamaged unless the bytes behind ``scan.end`` may be a write that was never synced."""
    index = scan.last_index + 1
    if not is_last or index <= floor_index or index <= find_synced_index_after(file, scan):
        raise DataDamaged(
            describe_corruption(path, scan.end, f"entry {index} was synced, but its record is now invalid")
        )
