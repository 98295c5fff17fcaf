"""The follower's side of InstallSnapshot. A snapshot is acknowledged only when it is complete, verified and durable.

A snapshot is not installed if the log already has its last entry with the same term. All earlier entries then match
too, and later entries may have been acknowledged.

**Only the leader can start a transfer, but its sender finishes it in any role,** because a snapshot is committed state.
The receiver reports such a transfer to each later leader, which then sends no snapshot of its own unless it lacks the
entries after that one. When the sender falls silent, the reports continue for as long as the transfer had lasted,
between ``PATIENCE_S_MIN`` and ``SNAPSHOT_KEEP_MS``. Waiting for a lost sender thus costs no more than starting again.
"""

from typing import Final

from tq import limits
from tq.raft.follower import Follower
from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import unpack
from tq.raft.messages import ContinuedPart, SnapshotAck, SnapshotPart
from tq.raft.snapshot_incoming import IncomingSnapshot
from tq.raft.snapshots import SnapshotId

PATIENCE_S_MIN: Final = 3.0  # This is enough for a sender to reconnect after this node has restarted.


class SnapshotReceiver:
    """Stores incoming snapshot parts, and resets the log when the snapshot is complete.

    Attributes:
        final_part: the part that completed a snapshot, until the log is reset. The reset waits for any sync in
            progress.
        is_catching_up: the log was reset, and has not reached a leader's commit index since.
    """

    def __init__(self, journal: Journal, incoming: IncomingSnapshot, now_s: float) -> None:
        self.final_part: SnapshotPart | None = None
        self.is_catching_up = False
        self._journal = journal
        self._incoming = incoming
        self._sender: str | None = None  # It is unknown for a transfer that the previous process began.
        self._first_part_s = self._last_part_s = now_s

    def find_active_id(self, now_s: float) -> SnapshotId | None:
        """Return the snapshot that is being received, or None if there is none or its sender seems to be lost."""
        patience_s = min(max(self._last_part_s - self._first_part_s, PATIENCE_S_MIN), limits.SNAPSHOT_KEEP_MS / 1000)
        return self._incoming.partial_id if now_s - self._last_part_s < patience_s else None

    def build_report(self, leader: str, term: int, wall_ms: int, now_s: float) -> SnapshotAck | None:
        """Return a report for ``leader`` if another node is sending a snapshot, or else None."""
        snapshot_id = self.find_active_id(now_s)
        if snapshot_id is None or not snapshot_id.has_trailer or self._sender == leader:
            return None
        return self._describe(snapshot_id, term, wall_ms)

    def handle_part(
        self, sender: str, part: SnapshotPart, follower: Follower, wall_ms: int, now_s: float
    ) -> SnapshotAck | None:
        """Store one part of a snapshot, and return the response to send. Raises OSError.

        The response normally holds the offset to send next. That offset is 0 if the finished file fails verification.
        If the log already has the snapshot's last entry, the snapshot is unnecessary and is acknowledged as done.

        The result is None if the response must wait, either for the disk or for the complete snapshot to replace the
        log.
        """
        journal = self._journal
        if self.final_part is not None:
            return None  # A complete snapshot is already waiting to replace the log.
        # ``index`` and ``snapshot_term`` identify the snapshot's last entry, whereas ``term`` is the sender's current
        # term.
        snapshot_id = SnapshotId(part.index, part.snapshot_term, part.size, part.digest)
        is_continued = isinstance(part, ContinuedPart)
        if snapshot_id != self._incoming.partial_id:
            if is_continued:
                return SnapshotAck(part.term, wall_ms, 0, 0, 0, b"", 0, done=False)
            self._first_part_s = now_s
        self._sender, self._last_part_s = sender, now_s
        if follower.has_entry(part.index, part.snapshot_term):
            self._incoming.abandon()
            is_durable = journal.durable_index >= part.index and journal.durable_term >= part.term
            return _build_ack(part, part.size, wall_ms, done=True) if is_durable else None
        if snapshot_id.state_bytes <= 0:
            self._incoming.rejection = (
                "the leader sent an empty snapshot, because its build of lmdb cannot copy an open store"
            )
            return _build_ack(part, 0, wall_ms, done=False)
        offset = self._incoming.write_part(snapshot_id, part.offset, part.data)
        if not self._incoming.is_received:
            if offset is not None:
                return _build_ack(part, offset, wall_ms, done=False)
            # A former leader gets no responses to heartbeats, so it needs a keepalive while the disk is busy.
            return self._describe(snapshot_id, part.term, wall_ms) if is_continued else None
        if part.voters:
            # This is the cluster's membership as of the snapshot. It is committed, so it can be stored early.
            journal.membership.store(unpack(part.voters))
        self._incoming.publish()
        self.final_part = part
        return None

    def reset_log(self) -> bool:
        """Replace the log with an empty one that starts after the received snapshot, and return whether that was done.

        Nothing happens until the whole snapshot has arrived, which sets ``final_part``. The reset also waits while the
        snapshot or the log is being synced to disk.
        """
        part = self.final_part
        if part is None:
            return False
        self._incoming.poll()
        if self._incoming.is_publishing or self._journal.is_syncing:
            return False
        self.final_part, self.is_catching_up = None, True
        self._journal.reset(part.index, part.snapshot_term)
        return True

    def _describe(self, snapshot_id: SnapshotId, term: int, wall_ms: int) -> SnapshotAck:
        offset, _size = self._incoming.progress or (0, 0)
        return SnapshotAck(
            term, wall_ms, snapshot_id.index, snapshot_id.term, snapshot_id.size, b"", offset, done=False
        )


def _build_ack(part: SnapshotPart, offset: int, wall_ms: int, *, done: bool) -> SnapshotAck:
    """Build the response to a snapshot part, which repeats the fields that identify the snapshot.

    ``offset`` is the byte that the leader should send next, and ``done`` means that no more parts are needed.
    """
    return SnapshotAck(part.term, wall_ms, part.index, part.snapshot_term, part.size, part.digest, offset, done)
