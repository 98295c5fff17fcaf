"""Opens the journal at startup, repairing a torn tail and rejecting corruption.

``inspection.py`` validates all files before any of them is changed, so a corrupt journal stays as it was found.

The last segment may contain bytes that exist only in the page cache, because their sync failed or the process died
first. Records that are not known to be durable are therefore rewritten in place and synced. Recovery needs no free disk
space, because a node with a full disk must start before an operator can delete tasks.
"""

import errno
from collections.abc import Iterator

from tq import limits
from tq.errors import StorageFailed
from tq.raft.log.damage_messages import REPAIR_ADVICE
from tq.raft.log.inspection import InspectedLog, inspect_log
from tq.raft.log.journal import FIRST_BASE_INDEX, Journal, RecoveredLog
from tq.raft.log.segments import DIRECTORY, TEMPORARY_SUFFIX, Segment, list_segments, new_segment, resync_segment
from tq.raft.log.term_store import TermStore
from tq.raft.log.voter_lists import MembershipHistory
from tq.system import Disk, Random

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
        log = inspect_log(disk, applied_index, snapshot)
        repairs = list(_describe_repairs(log))
        terms = _open_terms(disk, 0 if snapshot is None else snapshot[1])
        if log.scans:
            segments = _resume_segments(disk, log, applied_index)
        else:
            repairs += [f"discarded {path}, which a snapshot from the leader replaces" for path in list_segments(disk)]
            segments = [_start_log(disk, random, *(snapshot or (FIRST_BASE_INDEX, 0)))]
    except OSError as error:
        path = error.filename or DIRECTORY
        # A bad sector, or a file system that verifies checksums, reports corruption as an I/O error.
        advice = (
            f". Check the disk, because the file may be corrupt. {REPAIR_ADVICE}" if error.errno == errno.EIO else ""
        )
        raise StorageFailed(f"cannot open the journal at {path}: {error.strerror or error}{advice}") from error
    base = segments[0].header
    # ``term_runs`` has a (first index, term) pair for each stretch of entries that have the same term.
    term_runs = [(base.base_index, base.base_term), *(run for scan in log.scans.values() for run in scan.terms)]
    # Compacted entries are committed.
    commit_index = max(base.base_index, applied_index, *(scan.commit_index for scan in log.scans.values()))
    membership = MembershipHistory(disk, log.stored_membership, log.membership_entries)
    recovered = RecoveredLog(terms, segments, term_runs, commit_index, membership, repairs)
    return Journal(disk, random, recovered, segment_bytes, tail_bytes_max)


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


def _describe_repairs(log: InspectedLog) -> Iterator[str]:
    if log.invalid_term_file is not None:
        yield f"restored {log.invalid_term_file}, which was missing or invalid, from its second copy"
    if (tail := log.torn_tail) is not None:
        yield (
            f"discarded the incomplete record of entry {tail.index}, and everything after it ({tail.size} bytes at "
            f"offset {tail.offset} of {tail.path}). The node was interrupted while it was writing or removing them"
        )
        for index in tail.intact_indexes:
            yield f"discarded the record of entry {index}, because it follows the incomplete entry {tail.index}"


def _open_terms(disk: Disk, term_min: int) -> TermStore:
    """Open or create the term files, and raise the stored term to ``term_min`` if it is lower."""
    disk.make_directory(DIRECTORY)
    disk.sync_directory()
    terms = TermStore.open(disk, DIRECTORY) or TermStore.create(disk, DIRECTORY)
    # The term files must be durable before any segment exists. So must a truncation marker whose sync was interrupted.
    disk.sync_directory(DIRECTORY)
    if terms.current.term < term_min:
        terms.write(term_min, None)
    return terms


def _resume_segments(disk: Disk, log: InspectedLog, applied_index: int) -> list[Segment]:
    """Open the segments of an existing log, remove its torn tail, and make all of its records durable."""
    segments = [Segment(path, disk.open(path), scan.header, scan.offsets, scan.end) for path, scan in log.scans.items()]
    resync_segment(segments[-1], max(applied_index, log.scans[segments[-1].path].durable_index))
    _remove_temporary_files(disk)  # A truncation marker must outlast the tail that it explains.
    return segments


def _start_log(disk: Disk, random: Random, base_index: int, base_term: int) -> Segment:
    """Replace any obsolete segments with an empty one that starts after entry ``base_index`` of term ``base_term``."""
    # Delete the newest segment first, so that a crash in between leaves a log without gaps.
    for path in reversed(list_segments(disk)):
        disk.remove(path)
        disk.sync_directory(DIRECTORY)
    _remove_temporary_files(disk)
    return new_segment(disk, random, base_index, base_term)


def _remove_temporary_files(disk: Disk) -> None:
    for name in disk.list(DIRECTORY):
        if name.endswith(TEMPORARY_SUFFIX):
            disk.remove(f"{DIRECTORY}/{name}")
            disk.sync_directory(DIRECTORY)
