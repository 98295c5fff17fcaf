"""The leader's side of InstallSnapshot, which sends a snapshot to one peer in parts.

- Each response reports how many bytes the peer has. The first message is a *probe*, an empty part that asks where to
  start. Several parts are then in flight at a time, so that the link stays busy.
- After a heartbeat interval without sending, the leader probes again. The peer responds in order, so a probe response
  without progress means that the parts in flight were lost or rejected. The leader then sends one part at a time until
  the peer accepts one.
- Any other response without progress triggers nothing, so duplicate responses do not multiply the traffic.
"""

from __future__ import annotations

from tq import limits
from tq.raft.log import voter_lists
from tq.raft.log.voter_lists import MembershipList
from tq.raft.messages import SnapshotPart
from tq.raft.snapshots import SnapshotId, SnapshotSource


class SnapshotSender:
    """The state of one snapshot transfer.

    Attributes:
        last_progress_s: when the peer last reported more bytes, or when the transfer started.
        restarts: how often the peer started again from offset 0, for example after a digest mismatch.
    """

    def __init__(self, source: SnapshotSource, membership: MembershipList | None, now_s: float) -> None:
        """Prepare to send the snapshot in ``source``, together with the cluster's ``membership`` that belongs to it."""
        self.source = source
        self._voters = b"" if membership is None else voter_lists.pack(membership)
        self.last_progress_s = now_s
        self.restarts = 0
        self._acked_bytes: int | None = None  # How many bytes the peer has, or None before its first response.
        self._next_offset = 0
        # How many parts may be in flight.
        self._window_parts = limits.SNAPSHOT_PARTS_MAX
        # Whether a probe is still unanswered.
        self._is_probing = False
        self._last_sent_s = float("-inf")

    @property
    def missing_bytes(self) -> int:
        """The number of bytes that the peer has not acknowledged."""
        return self.source.id.size - (self._acked_bytes or 0)

    def handle_ack(self, snapshot_id: SnapshotId, offset: int, now_s: float) -> None:
        """Process the peer's report that it has ``offset`` bytes of the snapshot, and decide what to send next.

        ``_window_parts`` is the number of parts that may be in flight. There are four cases:

        - The offset has grown. Sending continues with a full window.
        - This is the first report, or the offset has shrunk. Sending moves to that offset.
        - The offset is unchanged, and the report answers a probe (an empty part that asks for the offset). The parts in
          flight were lost, so they are resent one at a time.
        - The offset is unchanged otherwise. The report is a duplicate and is ignored.
        """
        if snapshot_id != self.source.id or offset > snapshot_id.size:
            return
        if self._acked_bytes is not None and offset > self._acked_bytes:
            self.last_progress_s = now_s
            self._next_offset = max(self._next_offset, offset)
            self._window_parts = limits.SNAPSHOT_PARTS_MAX
        elif offset != self._acked_bytes:
            # A peer that falls back to offset 0 has lost what it had received. Count that as a restart.
            self.restarts += int(bool(self._acked_bytes) and offset == 0)
            self._next_offset = offset
        elif self._is_probing:
            self._next_offset = offset
            self._window_parts = 1
        else:
            return
        self._acked_bytes = offset
        self._is_probing = False

    def next_part(self, term: int, wall_ms: int, now_s: float, resend_s: float, part_bytes: int) -> SnapshotPart | None:
        """Return the next snapshot part to send, or None if nothing is due. Call this until it returns None.

        Data is sent while the limit on unacknowledged parts allows it. After ``resend_s`` without sending, the result
        is a probe: an empty part that asks the peer how many bytes it has.
        """
        snapshot = self.source.id
        acked_bytes, offset, data = self._acked_bytes, self._next_offset, b""
        if acked_bytes is not None and offset < min(snapshot.size, acked_bytes + self._window_parts * part_bytes):
            data = self.source.read(self, offset, part_bytes) or b""
        if data:
            self._next_offset = offset + len(data)
        elif now_s < self._last_sent_s + resend_s:
            return None
        else:
            self.source.keep(self)
            self._is_probing = True
        self._last_sent_s = now_s
        return SnapshotPart(
            term,
            wall_ms,
            snapshot.index,
            snapshot.term,
            snapshot.size,
            snapshot.digest,
            self._voters,
            offset,
            data,
        )
