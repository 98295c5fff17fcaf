"""The follower's side of InstallSnapshot. A snapshot is acknowledged only when it is complete, verified and durable.

A snapshot is not installed if the log already has its last entry with the same term. All earlier entries then match
too, and later entries may have been acknowledged.
"""

from __future__ import annotations

from tq.raft.follower import Follower
from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import unpack
from tq.raft.messages import SnapshotAck, SnapshotPart
from tq.raft.snapshot_incoming import IncomingSnapshot
from tq.raft.snapshots import SnapshotId


class SnapshotReceiver:
    """Stores incoming snapshot parts, and resets the log when the snapshot is complete.

    Attributes:
        final_part: the part that completed a snapshot, until the log is reset. The reset waits for any sync in
            progress.
    """

    def __init__(self, journal: Journal, incoming: IncomingSnapshot) -> None:
        self.final_part: SnapshotPart | None = None
        self._journal = journal
        self._incoming = incoming

    def handle_part(self, part: SnapshotPart, follower: Follower, wall_ms: int) -> SnapshotAck | None:
        """Store one part of the leader's snapshot, and return the response to send. Raises OSError.

        The response normally holds the offset that the leader should send next. That offset is 0 if the finished file
        fails verification. If the log already has the snapshot's last entry, the snapshot is unnecessary and is
        acknowledged as done.

        The result is None if the response must wait, either for the disk or for the complete snapshot to replace the
        log.
        """
        journal = self._journal
        if self.final_part is not None:
            return None  # A complete snapshot is already waiting to replace the log.
        # ``index`` and ``snapshot_term`` identify the snapshot's last entry, whereas ``term`` is the leader's current
        # term.
        if follower.has_entry(part.index, part.snapshot_term):
            self._incoming.abandon()
            is_durable = journal.durable_index >= part.index and journal.durable_term >= part.term
            return _build_ack(part, part.size, wall_ms, done=True) if is_durable else None
        if part.size == 0:
            self._incoming.rejection = (
                "the leader sent an empty snapshot, because its build of lmdb cannot copy an open store"
            )
            return _build_ack(part, 0, wall_ms, done=False)
        snapshot_id = SnapshotId(part.index, part.snapshot_term, part.size, part.digest)
        offset = self._incoming.write_part(snapshot_id, part.offset, part.data)
        if not self._incoming.is_received:
            return None if offset is None else _build_ack(part, offset, wall_ms, done=False)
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
        self.final_part = None
        self._journal.reset(part.index, part.snapshot_term)
        return True


def _build_ack(part: SnapshotPart, offset: int, wall_ms: int, *, done: bool) -> SnapshotAck:
    """Build the response to a snapshot part, which repeats the fields that identify the snapshot.

    ``offset`` is the byte that the leader should send next, and ``done`` means that no more parts are needed.
    """
    return SnapshotAck(part.term, wall_ms, part.index, part.snapshot_term, part.size, part.digest, offset, done)
