"""What is committed goes to the store: each entry once, in order, and a snapshot in place of those that are gone."""

from __future__ import annotations

from collections.abc import Callable

import attrs

from tq.errors import InternalError, StorageFailed
from tq.raft.log.journal import FIRST_BASE_INDEX, Journal
from tq.raft.log.voter_lists import is_membership_entry
from tq.raft.snapshots import IncomingSnapshot


@attrs.frozen
class Entry:
    """A committed entry. ``data`` is what was proposed, or empty for one of Raft's own (a leader's first, voters)."""

    index: int
    term: int
    data: bytes


@attrs.frozen
class PendingSnapshot:
    """State to replace the store's with: what it holds is that after entry ``index``."""

    index: int
    term: int
    path: str


class CommitQueue:
    """
    Args:
        check: raises if this node is out of order: then nothing more is handed out.

    Attributes:
        index: committed, and durable on this node; never goes back.
        taken_index: all up to here was handed out.
    """

    def __init__(
        self, journal: Journal, incoming: IncomingSnapshot, applied_index: int, check: Callable[[], None]
    ) -> None:
        self.commit_index = min(journal.commit_index, journal.durable_index)
        self.delivered_index = applied_index
        self._journal = journal
        self._incoming = incoming
        self._check_healthy = check

    def take(self, limit_bytes: int) -> list[Entry]:
        """The next entries: at least one if there is any, then as many as fit ``limit_bytes``."""
        self._check_healthy()
        entries: list[Entry] = []
        if self.delivered_index >= self.commit_index:
            return entries
        size = 0
        if self.pending_snapshot is not None or FIRST_BASE_INDEX < self._journal.base_index > self.delivered_index:
            return entries  # a snapshot has what is next, one that is here or a later one that takes its place
        while self.delivered_index < self.commit_index:
            entry = self._read_entry(self.delivered_index + 1)
            size += len(entry.data)
            if entries and size > limit_bytes:
                break
            entries.append(entry)
            self.delivered_index += 1
        return entries

    def read(self, first: int, end: int) -> list[Entry]:
        """Entries again, from ``first`` to before ``end``. They must not be compacted away."""
        self._check_healthy()
        if end > self.commit_index + 1:
            raise InternalError(f"cannot read entry {end - 1}: it is not committed")
        return [self._read_entry(index) for index in range(first, end)]

    def _read_entry(self, index: int) -> Entry:
        if index <= FIRST_BASE_INDEX:
            return Entry(index, 0, b"")
        payload = self._journal.read_payload(index)
        return Entry(index, self._journal.term_at(index), b"" if is_membership_entry(payload) else payload[1:])

    @property
    def pending_snapshot(self) -> PendingSnapshot | None:
        """A snapshot that the log begins behind now. The store must take it, durably, and ``installed`` be called;
        before that no entry is handed out."""
        whole = self._incoming.complete_id
        if whole is None or self._journal.base_index < whole.index:
            return None
        return PendingSnapshot(whole.index, whole.term, self._incoming.path)

    def on_snapshot_installed(self) -> None:
        """The store has applied the installation's index, durably."""
        installation = self.pending_snapshot
        if installation is None:
            raise InternalError("no snapshot is being installed")
        try:
            self._incoming.on_installed()
        except OSError as error:
            raise StorageFailed(
                f"cannot remove the installed snapshot {installation.path}: {error.strerror or error}"
            ) from error
        self.delivered_index = max(self.delivered_index, installation.index)
