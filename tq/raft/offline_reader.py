"""Read-only access to the log of a stopped node, including its uncommitted entries."""

from __future__ import annotations

from collections.abc import Iterator

from tq.errors import DataDamaged
from tq.raft.log.damage_messages import describe_corruption
from tq.raft.log.journal import FIRST_BASE_INDEX
from tq.raft.log.records import RECORD_HEADER_BYTES, BadHeader, SegmentScan, find_synced_index_after, scan_segment
from tq.raft.log.recovery import is_log_past_snapshot
from tq.raft.log.segments import DIRECTORY, SEGMENT_SUFFIX
from tq.raft.log.voter_lists import MembershipHistory, MembershipList, decode, is_membership_entry
from tq.raft.log.voter_lists import load as load_voter_lists
from tq.raft.snapshots import SnapshotId
from tq.system import Disk


class OfflineLogReader:
    """The valid entries of a stopped node's log. Its methods raise OSError if the disk fails.

    Args:
        snapshot: a snapshot whose installation was interrupted. As at startup, a log that diverges from it counts as
            empty.

    Attributes:
        last_index, last_term: identify the last valid entry.
        is_intact: the files show no sign that a later entry was synced.
    """

    def __init__(self, disk: Disk, snapshot: SnapshotId | None = None) -> None:
        """Scan the log's segment files in order, and stop at the first one that is corrupt or follows a gap.

        Pass ``snapshot`` if the node stopped while it was installing that snapshot.
        """
        self._disk = disk
        self._segments: list[tuple[str, SegmentScan]] = []
        self.last_index, self.last_term = FIRST_BASE_INDEX, 0
        self.is_intact = True  # False if corruption or a missing file cuts the log short.
        paths = [f"{DIRECTORY}/{name}" for name in disk.list(DIRECTORY) if name.endswith(SEGMENT_SUFFIX)]
        # A log that does not continue from the snapshot is obsolete. Treat it as an empty log that ends at the
        # snapshot's last entry.
        if snapshot is not None and not is_log_past_snapshot(disk, paths, snapshot.index, snapshot.term):
            self.last_index, self.last_term = snapshot.index, snapshot.term
            return
        for path in paths:
            self.is_intact = self._add_segment(path, is_last=path == paths[-1])
            if not self.is_intact:
                break

    @property
    def base_index(self) -> int:
        """The index of the entry before the first one in the log."""
        # Each segment is a (path, scan result) pair.
        return self._segments[0][1].header.base_index if self._segments else self.last_index

    def read_entries(self, above: int) -> Iterator[tuple[int, bytes]]:
        """Yield (index, data for the state machine) for each entry after ``above``, or nothing if the log starts later.

        Each payload's leading type byte is removed. A membership entry has empty data, because the state machine has
        nothing to apply for it.
        """
        for index, payload in self._read_payloads(max(above, FIRST_BASE_INDEX)):
            yield index, b"" if is_membership_entry(payload) else payload[1:]

    def read_membership(self) -> MembershipList | None:
        """Return the cluster's latest membership list, or None if there is none. Raises DataDamaged.

        The lists come from the membership entries in the log, and from the voter lists that are stored separately on
        disk.
        """
        lists = []
        for path, scan in self._segments:
            for index in scan.membership_indexes:
                try:
                    # ``_read_payloads(index - 1)`` yields ``(index, payload)`` pairs, starting with entry ``index``.
                    lists.append(decode(next(self._read_payloads(index - 1))[1], index))
                except ValueError as error:
                    raise DataDamaged(
                        describe_corruption(path, 0, f"entry {index} has an invalid membership list ({error})")
                    ) from error
        return MembershipHistory(self._disk, load_voter_lists(self._disk), lists).current

    def _add_segment(self, path: str, *, is_last: bool) -> bool:
        """Scan the next segment file, and return whether the log is intact up to the end of that file.

        The log is not intact if the header is invalid, or if there is a gap after the previous segment. Invalid bytes
        at the end are acceptable only in the last segment, and only if no later record shows that they had been synced.
        They are then an interrupted write, not corruption.
        """
        file = self._disk.open(path)
        try:
            scan = scan_segment(file)
            if self._segments and scan.header.base_index != self.last_index:
                return False
            self._segments.append((path, scan))
            self.last_index, self.last_term = scan.last_index, scan.last_term
            return scan.end == scan.size or (is_last and find_synced_index_after(file, scan) <= scan.last_index)
        except BadHeader:
            return False
        finally:
            file.close()

    def _read_payloads(self, above: int) -> Iterator[tuple[int, bytes]]:
        """Yield (index, raw payload) for each entry after index ``above``.

        Nothing is yielded if the first of those entries has been removed by compaction.
        """
        if not self._segments or self._segments[0][1].header.base_index > above:
            return
        for path, scan in self._segments:
            if scan.last_index <= above:
                continue
            # ``scan.offsets`` are the file offsets of the segment's records. Each record ends where the next one
            # starts.
            ends = [*scan.offsets[1:], scan.end]
            file = self._disk.open(path)
            try:
                for index in range(max(above, scan.header.base_index) + 1, scan.last_index + 1):
                    position = index - scan.header.base_index - 1
                    start = scan.offsets[position] + RECORD_HEADER_BYTES
                    yield index, file.read(start, ends[position] - start)
            finally:
                file.close()
