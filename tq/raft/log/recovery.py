"""Opens the journal at startup, repairing a torn tail and rejecting corruption.

An invalid record in the last segment is the torn tail of an unsynced write, unless a later valid record shows that it
was synced or the store has applied it. An invalid record anywhere else is corruption, and the node does not start.

The last segment may contain bytes that exist only in the page cache, because their sync failed or the process died
first. Records that are not known to be durable are therefore rewritten in place and synced. Recovery needs no free disk
space, because a node with a full disk must start before an operator can delete tasks.
"""

from __future__ import annotations

from tq import limits
from tq.errors import DataDamaged, StorageFailed
from tq.raft.log.damage_messages import describe_corruption
from tq.raft.log.journal import FIRST_BASE_INDEX, Journal
from tq.raft.log.records import RECORD_HEADER_BYTES, BadHeader, SegmentScan, find_synced_index_after, scan_segment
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
from tq.raft.log.voter_lists import load as load_voter_lists
from tq.system import Disk, File, Random

RESTORED_TERM = 1
"""The term of the base entry of a restored log."""


def has_journal(disk: Disk) -> bool:
    """Return whether the node has a Raft log, meaning that the journal directory exists and contains files.

    An empty directory does not count, because it may be only the mount point of a disk that is not mounted.
    """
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
    """Open the journal in ``raft/``, or create it if the data directory is empty.

    Args:
        applied_index: the store's checkpointed index. Entries up to it are committed, and the log must reach it.
        snapshot: the (index, term) of a snapshot whose installation was interrupted. If the log does not continue from
            it, the log is reset. That is safe because the snapshot contains all committed entries of the old log.

    Raises:
        DataDamaged: synced data is missing or corrupt.
        StorageFailed: the disk failed or is full.
    """
    try:
        if snapshot is not None:
            _reset_to_snapshot(disk, random, *snapshot)
        return _open(disk, random, applied_index, segment_bytes, tail_bytes_max)
    except OSError as error:
        path = error.filename or DIRECTORY
        raise StorageFailed(f"cannot open the journal at {path}: {error.strerror or error}") from error


def _reset_to_snapshot(disk: Disk, random: Random, index: int, term: int) -> None:
    """Finish a snapshot installation that a crash interrupted. The snapshot ends at entry ``index`` of ``term``.

    The stored term is raised to the snapshot's term if it is lower. The log is then replaced with an empty log that
    starts after the snapshot. A log that already continues from the snapshot is kept.
    """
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
    # Delete the newest segment first, so that a crash in between leaves a log without gaps.
    for name in reversed(names):
        if name.endswith((SEGMENT_SUFFIX, TEMPORARY_SUFFIX)):
            disk.remove(f"{DIRECTORY}/{name}")
            disk.sync_directory(DIRECTORY)
    new_segment(disk, random, index, term).file.close()


def create_restored_journal(disk: Disk, random: Random, index: int) -> None:
    """Create an empty Raft log for a store that was restored from a backup, which covers the entries up to ``index``.

    The log starts after that entry. Both that entry's term and the node's current term are set to ``RESTORED_TERM``,
    without a vote. Raises OSError.
    """
    disk.make_directory(DIRECTORY)
    disk.sync_directory()
    terms = TermStore.create(disk, DIRECTORY)
    terms.write(RESTORED_TERM, None)
    terms.close()
    disk.sync_directory(DIRECTORY)
    new_segment(disk, random, index, RESTORED_TERM).file.close()


def is_log_past_snapshot(disk: Disk, paths: list[str], index: int, term: int) -> bool:
    """Return whether the log in the segment files ``paths`` continues from a snapshot that ends at ``index`` and
    ``term``.

    It does if it contains that entry, or starts after it. Such a log must be kept, because its later entries may have
    been acknowledged. Any other log is obsolete.
    """
    earlier_paths = [path for path in paths if path <= segment_path(index)]
    # Segment names sort by their starting index. If no segment starts at or before the snapshot's end, then the log
    # either starts after the snapshot or has no segments at all.
    if not earlier_paths:
        return bool(paths)
    file = disk.open(earlier_paths[-1])
    try:
        scan = scan_segment(file)
    except BadHeader:
        return False
    finally:
        file.close()
    # ``scan.terms`` has the first index of each term, so the last item of this list is the term of entry ``index``.
    terms = [scan.header.base_term, *(run_term for first_index, run_term in scan.terms if first_index <= index)]
    return scan.last_index >= index and terms[-1] == term


def _open(disk: Disk, random: Random, applied_index: int, segment_bytes: int, tail_bytes_max: int) -> Journal:
    """Load and validate the segments, the term files and the membership lists."""
    disk.make_directory(DIRECTORY)
    disk.sync_directory()
    names = disk.list(DIRECTORY)
    for name in names:
        if name.endswith(TEMPORARY_SUFFIX):
            disk.remove(f"{DIRECTORY}/{name}")
    paths = [f"{DIRECTORY}/{name}" for name in names if name.endswith(SEGMENT_SUFFIX)]
    terms = TermStore.open(disk, DIRECTORY) if any(name.startswith("term-") for name in names) else None
    if not paths:
        return _create(disk, random, applied_index, terms, segment_bytes, tail_bytes_max)
    segments, scans = _load(disk, paths, applied_index)
    if terms is None:
        raise DataDamaged(
            describe_corruption(DIRECTORY, 0, "both files that store the term and vote are missing or corrupt")
        )
    # Collect ``(first index, term)`` for each stretch of entries that have the same term.
    term_runs = [(scans[0].header.base_index, scans[0].header.base_term)]
    for scan in scans:
        term_runs += scan.terms
    if term_runs[-1][1] > terms.current.term:
        problem = f"the log has entries of term {term_runs[-1][1]}, but the stored term is {terms.current.term}"
        raise DataDamaged(describe_corruption(f"{DIRECTORY}/term-a", 0, problem))
    commit_index = max(
        scans[0].header.base_index, max(scan.commit_index for scan in scans), applied_index
    )  # compacted entries are committed
    journal = Journal(disk, random, terms, segments, term_runs, commit_index, segment_bytes, tail_bytes_max)
    membership_indexes = [index for scan in scans for index in scan.membership_indexes]
    journal.membership = MembershipHistory(
        disk, load_voter_lists(disk), [read_membership(journal, index) for index in membership_indexes]
    )
    return journal


def read_membership(journal: Journal, index: int) -> MembershipList:
    """Return the membership list in entry ``index``. Raises DataDamaged."""
    try:
        return decode(journal.read_payload(index), index)
    except ValueError as error:
        raise DataDamaged(
            describe_corruption(DIRECTORY, 0, f"entry {index} has an invalid membership list ({error})")
        ) from error


def _create(
    disk: Disk, random: Random, applied_index: int, terms: TermStore | None, segment_bytes: int, tail_bytes_max: int
) -> Journal:
    """Create an empty journal. Raises DataDamaged if the store or the term files show that one existed before."""
    if applied_index > 0 or (terms is not None and terms.current.term > 0):
        raise DataDamaged(
            describe_corruption(
                DIRECTORY, 0, f"the journal has no segments, but the store has applied entry {applied_index}"
            )
        )
    if terms is None:
        terms = TermStore.create(disk, DIRECTORY)
        disk.sync_directory(DIRECTORY)  # the term files must be durable before any segment exists
    segment = new_segment(disk, random, FIRST_BASE_INDEX, 0)
    # The log's terms are kept as ``(first index, term)`` pairs. An empty log has only term 0.
    term_runs = [(FIRST_BASE_INDEX, 0)]
    journal = Journal(disk, random, terms, [segment], term_runs, FIRST_BASE_INDEX, segment_bytes, tail_bytes_max)
    journal.membership = MembershipHistory(disk, load_voter_lists(disk), [])  # an added node already has a list
    return journal


def _load(disk: Disk, paths: list[str], applied_index: int) -> tuple[list[Segment], list[SegmentScan]]:
    """Scan the segment files, and return them together with their scan results.

    Raises DataDamaged unless they form one continuous log that covers the store's applied index. The last segment's
    incomplete tail is removed, and its other records are synced again, because they may exist only in the page cache.
    """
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
            problem = (
                f"the segment starts after entry {header.base_index}, but the previous segment ends at entry "
                f"{scans[-1].last_index}"
            )
            raise DataDamaged(describe_corruption(path, 0, problem))
        if scan.end < scan.size:
            _validate_tail(file, scan, path, applied_index, is_last=path == paths[-1])
        segments.append(Segment(path, file, header, scan.offsets, scan.end))
        scans.append(scan)
    base_index, last_index = scans[0].header.base_index, scans[-1].last_index
    if last_index < applied_index:
        problem = f"the log ends at entry {last_index}, but the store has applied entry {applied_index}"
        raise DataDamaged(describe_corruption(paths[-1], scans[-1].end, problem))
    if base_index > max(applied_index, FIRST_BASE_INDEX):
        problem = f"the log starts after entry {base_index}, but the store has applied only entry {applied_index}"
        raise DataDamaged(describe_corruption(paths[0], 0, problem))
    resync_segment(disk, segments[-1], max(applied_index, scans[-1].durable_index))
    return segments, scans


def _validate_tail(file: File, scan: SegmentScan, path: str, applied_index: int, *, is_last: bool) -> None:
    """Raise DataDamaged unless the invalid bytes at the end of a segment can be the remains of an interrupted write.

    They cannot be if a later segment exists, if the store has applied the entry, or if a later valid record shows that
    the entry was synced.
    """
    index = scan.last_index + 1
    # Preallocated zeros are not a record. If the store is ahead of such a log, the caller reports that.
    is_applied = index <= applied_index and any(file.read(scan.end, RECORD_HEADER_BYTES))
    if not is_last or is_applied or index <= find_synced_index_after(file, scan):
        raise DataDamaged(
            describe_corruption(path, scan.end, f"entry {index} was synced, but its record is now invalid")
        )
