"""Validates the journal's files without changing them. Recovery, ``tq doctor`` and the offline tools share these rules.

Invalid bytes after the last valid record of a segment are a *torn tail*, which is safe to discard, only if all of these
conditions hold. Otherwise, they are corruption.

- The segment is the last one.
- The store has not applied the entry.
- No later valid record shows that the entry was synced.
- An interrupted write can have left exactly these bytes (``torn_writes.py``).

The last two conditions do not apply to records that an interrupted truncation was removing (``segments.py``).
"""

from contextlib import closing

import attrs

from tq.errors import DataDamaged
from tq.raft.log import term_store, voter_lists
from tq.raft.log.damage_messages import describe_corruption
from tq.raft.log.journal import FIRST_BASE_INDEX
from tq.raft.log.records import BadHeader, SegmentScan, find_records, read_scanned_payload, scan_segment
from tq.raft.log.segments import DIRECTORY, is_being_truncated, list_segments, segment_path
from tq.raft.log.torn_writes import could_be_torn, is_unused
from tq.raft.log.voter_lists import MembershipList
from tq.system import Disk, File


@attrs.frozen
class TornTail:
    """The remains of an interrupted write or truncation, which recovery discards.

    Attributes:
        size: the number of bytes, without the zeros that follow them.
        index: the entry whose record is incomplete.
        intact_indexes: the later entries whose records are complete. They are useless without that entry.
    """

    path: str
    offset: int
    size: int
    index: int
    intact_indexes: list[int]


@attrs.define
class InspectedLog:
    """The content of a journal that a node can start from.

    Attributes:
        scans: the valid records of each segment, by path, oldest first. It is empty if the log must be created.
        membership_entries: the membership lists in the log.
        stored_membership: the membership list that precedes the log.
        invalid_term_file: the path of a term file that recovery restores from the other one.
    """

    scans: dict[str, SegmentScan] = attrs.field(factory=dict)
    membership_entries: list[MembershipList] = attrs.field(factory=list)
    stored_membership: MembershipList | None = None
    torn_tail: TornTail | None = None
    invalid_term_file: str | None = None


def inspect_log(disk: Disk, applied_index: int, snapshot: tuple[int, int] | None = None) -> InspectedLog:
    """Read and validate all files of the journal. The arguments are those of ``recovery.open_journal``.

    Raises:
        DataDamaged: synced data is missing or corrupt.
        OSError: the disk failed.
    """
    paths = list_segments(disk)
    terms = term_store.read_copies(disk, DIRECTORY)
    term = max((copy.term for copy in terms.values() if copy is not None), default=None)
    log = InspectedLog(stored_membership=voter_lists.load(disk))
    if term is not None:
        log.invalid_term_file = next((path for path, copy in terms.items() if copy is None), None)
    elif paths or snapshot is not None:
        raise _corruption(DIRECTORY, 0, "both files that store the term and vote are missing or corrupt")
    if snapshot is not None and not is_log_past_snapshot(disk, paths, *snapshot):
        return log
    if not paths:
        if applied_index > 0 or term:
            problem = (
                f"the journal has no segments, but the node has reached entry {applied_index} and term {term or 0}"
            )
            raise _corruption(DIRECTORY, 0, problem)
        return log
    for path in paths:
        with closing(disk.open(path)) as file:
            scan = _scan(file, path, next(reversed(log.scans.values()), None))
            log.torn_tail = inspect_tail(disk, file, scan, applied_index, is_last=path == paths[-1])
            log.membership_entries += [read_membership(file, scan, index) for index in scan.membership_indexes]
        log.scans[path] = scan
    _check_range(log.scans, applied_index, max(term or 0, 0 if snapshot is None else snapshot[1]))
    return log


def inspect_tail(disk: Disk, file: File, scan: SegmentScan, applied_index: int, *, is_last: bool) -> TornTail | None:
    """Return the torn tail after a segment's valid records, or None if there is none. Raises DataDamaged or OSError."""
    if scan.end == scan.size:
        return None
    path, index = segment_path(scan.header.base_index), scan.last_index + 1
    was_synced = _corruption(path, scan.end, f"entry {index} was synced, but its record is now invalid")
    if not is_last:
        raise was_synced
    tail = file.read(scan.end, scan.size - scan.end)
    if is_unused(tail):
        return None
    if index <= applied_index:
        raise was_synced
    later_records = find_records(scan.header, tail)
    if not is_being_truncated(disk, index):
        if any(record.durable_index >= index for record in later_records):
            raise was_synced
        if not could_be_torn(scan.header, index, scan.end, tail):
            problem = f"the record of entry {index} is invalid, and an interrupted write cannot have caused that"
            raise _corruption(path, scan.end, problem)
    return TornTail(path, scan.end, len(tail.rstrip(b"\0")), index, [record.index for record in later_records])


def read_membership(file: File, scan: SegmentScan, index: int) -> MembershipList:
    """Return the membership list in entry ``index`` of a segment. Raises DataDamaged or OSError."""
    try:
        return voter_lists.decode(read_scanned_payload(file, scan, index), index)
    except ValueError as error:
        path = segment_path(scan.header.base_index)
        raise _corruption(path, 0, f"entry {index} has an invalid membership list ({error})") from error


def is_log_past_snapshot(disk: Disk, paths: list[str], index: int, term: int) -> bool:
    """Return whether the log in the segment files ``paths`` continues from a snapshot that ends at ``index`` and
    ``term``.

    It does if it contains that entry, or starts after it. Such a log must be kept, because its later entries may have
    been acknowledged. Any other log is obsolete. Raises DataDamaged if corruption hides which case applies.
    """
    earlier_paths = [path for path in paths if path <= segment_path(index)]
    # Segment names sort by their starting index. If no segment starts at or before the snapshot's end, then the log
    # either starts after the snapshot or has no segments at all.
    if not earlier_paths:
        return bool(paths)
    path = earlier_paths[-1]
    with closing(disk.open(path)) as file:
        scan = _scan(file, path, None)
        if scan.last_index < index:
            inspect_tail(disk, file, scan, 0, is_last=path == paths[-1])
            return False
    # ``scan.terms`` has the first index of each term, so the last item of this list is the term of entry ``index``.
    terms = [scan.header.base_term, *(run_term for first_index, run_term in scan.terms if first_index <= index)]
    return terms[-1] == term


def _scan(file: File, path: str, previous: SegmentScan | None) -> SegmentScan:
    """Scan a segment. Raises DataDamaged unless its header is valid and it continues the segment ``previous``."""
    try:
        scan = scan_segment(file)
    except BadHeader as error:
        raise _corruption(path, 0, str(error)) from error
    base_index, base_term = scan.header.base_index, scan.header.base_term
    if path != segment_path(base_index):
        raise _corruption(path, 0, f"the file name does not match the header, which starts after entry {base_index}")
    if previous is not None and (base_index, base_term) != (previous.last_index, previous.last_term):
        problem = (
            f"the segment starts after entry {base_index}, but the previous segment ends at entry {previous.last_index}"
        )
        raise _corruption(path, 0, problem)
    return scan


def _check_range(scans: dict[str, SegmentScan], applied_index: int, term: int) -> None:
    """Raise DataDamaged unless the log covers the store's applied index and has no term above the stored ``term``."""
    first_path, last_path = min(scans), max(scans)
    base_index, last = scans[first_path].header.base_index, scans[last_path]
    if last.last_index < applied_index:
        problem = f"the log ends at entry {last.last_index}, but the store has applied entry {applied_index}"
        raise _corruption(last_path, last.end, problem)
    if base_index > max(applied_index, FIRST_BASE_INDEX):
        problem = f"the log starts after entry {base_index}, but the store has applied only entry {applied_index}"
        raise _corruption(first_path, 0, problem)
    if last.last_term > term:
        problem = f"the log has entries of term {last.last_term}, but the stored term is {term}"
        raise _corruption(f"{DIRECTORY}/{term_store.FILE_NAMES[0]}", 0, problem)


def _corruption(path: str, offset: int, problem: str) -> DataDamaged:
    return DataDamaged(describe_corruption(path, offset, problem))
