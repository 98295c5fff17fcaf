"""Read-only access to the log of a stopped node, including its uncommitted entries."""

from collections.abc import Iterator
from contextlib import closing

from tq.errors import DataDamaged
from tq.raft.log.inspection import inspect_tail, is_log_past_snapshot, read_membership
from tq.raft.log.journal import FIRST_BASE_INDEX
from tq.raft.log.records import BadHeader, SegmentScan, read_scanned_payload, scan_segment
from tq.raft.log.segments import list_segments
from tq.raft.log.voter_lists import MembershipHistory, MembershipList, is_membership_entry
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
        is_intact: the log ends normally or with a torn tail, and not at corruption or a missing file.
    """

    def __init__(self, disk: Disk, snapshot: SnapshotId | None = None) -> None:
        """Scan the log's segment files in order, and stop at the first one that is corrupt or follows a gap.

        Pass ``snapshot`` if the node stopped while it was installing that snapshot.
        """
        self._disk = disk
        self._segments: list[tuple[str, SegmentScan]] = []
        self.last_index, self.last_term = FIRST_BASE_INDEX, 0
        self.is_intact = True
        paths = list_segments(disk)
        try:
            is_obsolete = snapshot is not None and not is_log_past_snapshot(disk, paths, snapshot.index, snapshot.term)
        except DataDamaged:
            is_obsolete, self.is_intact = True, False
        # An obsolete log counts as an empty log that ends at the snapshot's last entry.
        if snapshot is not None and is_obsolete:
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
        """Return the cluster's latest readable membership list, or None if there is none. Raises DataDamaged.

        The lists come from the membership entries in the log, and from the members file. A corrupt members file is
        ignored, because it holds no tasks and must not prevent their recovery.
        """
        lists = []
        for path, scan in self._segments:
            with closing(self._disk.open(path)) as file:
                lists += [read_membership(file, scan, index) for index in scan.membership_indexes]
        try:
            stored = load_voter_lists(self._disk)
        except DataDamaged:
            stored = None
        return MembershipHistory(self._disk, stored, lists).current

    def _add_segment(self, path: str, *, is_last: bool) -> bool:
        """Scan the next segment file, and return whether the log is intact up to the end of that file."""
        with closing(self._disk.open(path)) as file:
            try:
                scan = scan_segment(file)
                if self._segments and scan.header.base_index != self.last_index:
                    return False
                self._segments.append((path, scan))
                self.last_index, self.last_term = scan.last_index, scan.last_term
                inspect_tail(self._disk, file, scan, 0, is_last=is_last)
            except BadHeader, DataDamaged:
                return False
        return True

    def _read_payloads(self, above: int) -> Iterator[tuple[int, bytes]]:
        """Yield (index, raw payload) for each entry after index ``above``.

        Nothing is yielded if the first of those entries has been removed by compaction.
        """
        if not self._segments or self._segments[0][1].header.base_index > above:
            return
        for path, scan in self._segments:
            with closing(self._disk.open(path)) as file:
                for index in range(max(above, scan.header.base_index) + 1, scan.last_index + 1):
                    yield index, read_scanned_payload(file, scan, index)
