"""Delivers committed entries to the state machine exactly once and in order, or a snapshot if they were compacted."""

import math
from collections.abc import Callable

import attrs

from tq.errors import InternalError, StorageFailed
from tq.raft.log.journal import FIRST_BASE_INDEX, Journal
from tq.raft.log.voter_lists import is_membership_entry
from tq.raft.snapshot_incoming import IncomingSnapshot


@attrs.define  # A frozen class takes three times as long to create.
class Entry:
    """A committed entry.

    ``data`` is the proposed data, or empty for a leader's no-op entry and for membership entries.
    """

    index: int
    term: int
    data: bytes


@attrs.frozen
class PendingSnapshot:
    """A received snapshot that must replace the store. It contains the state after entry ``index``."""

    index: int
    term: int
    path: str


class CommitQueue:
    """The committed entries that the state machine has not received yet.

    Args:
        check: raises if the node has failed, which stops all further delivery.

    Attributes:
        commit_index: the last entry that is both committed and durable on this node. It never decreases.
        delivered_index: the last entry that ``take`` returned.
    """

    def __init__(
        self, journal: Journal, incoming: IncomingSnapshot, applied_index: int, check: Callable[[], None]
    ) -> None:
        self.commit_index = min(journal.commit_index, journal.durable_index)
        self.delivered_index = applied_index
        self._journal = journal
        self._incoming = incoming
        self._check_healthy = check  # Raises if the node has failed.

    def take(self, limit_bytes: int, count_max: float = math.inf) -> list[Entry]:
        """Remove and return the next committed entries, within both limits. The first may exceed ``limit_bytes``."""
        self._check_healthy()
        entries: list[Entry] = []
        size, base_index = 0, self._journal.base_index
        # The log starts after ``base_index``. In a new log, that is a placeholder entry, which is always deliverable.
        is_next_entry_compacted = base_index > self.delivered_index and base_index > FIRST_BASE_INDEX
        if is_next_entry_compacted or self.pending_snapshot is not None:
            return entries  # The next entries are in a snapshot that must be installed first.
        while self.delivered_index < self.commit_index and len(entries) < count_max:
            entry = self._read_entry(self.delivered_index + 1)
            size += len(entry.data)
            if entries and size > limit_bytes:
                break
            entries.append(entry)
            self.delivered_index += 1
        return entries

    def read(self, first: int, end: int) -> list[Entry]:
        """Return the committed entries from ``first`` up to but excluding ``end``.

        They must not have been compacted.
        """
        self._check_healthy()
        if end > self.commit_index + 1:
            raise InternalError(f"cannot read entry {end - 1}: it is not committed")
        return [self._read_entry(index) for index in range(first, end)]

    def _read_entry(self, index: int) -> Entry:
        """Read a log entry in the form that the state machine receives.

        The payload's leading type byte is removed. Membership entries, and the placeholder entry that starts an empty
        log, have empty data because the state machine has nothing to apply for them.
        """
        if index <= FIRST_BASE_INDEX:
            return Entry(index, 0, b"")
        payload = self._journal.read_payload(index)
        return Entry(index, self._journal.term_at(index), b"" if is_membership_entry(payload) else payload[1:])

    @property
    def pending_snapshot(self) -> PendingSnapshot | None:
        """The snapshot after which the log now durably starts, if the store has not installed it yet.

        No entries are delivered until the store has durably installed it and ``on_snapshot_installed`` is called.
        """
        snapshot_id = self._incoming.complete_id
        if snapshot_id is None or self._journal.base_index < snapshot_id.index or self._journal.is_resetting:
            return None
        return PendingSnapshot(snapshot_id.index, snapshot_id.term, self._incoming.path)

    def on_snapshot_installed(self) -> None:
        """Resume delivery after the store has durably installed the pending snapshot."""
        snapshot = self.pending_snapshot
        if snapshot is None:
            raise InternalError("no snapshot is being installed")
        try:
            self._incoming.on_installed()
        except OSError as error:
            raise StorageFailed(
                f"cannot remove the installed snapshot {snapshot.path}: {error.strerror or error}"
            ) from error
        self.delivered_index = max(self.delivered_index, snapshot.index)
