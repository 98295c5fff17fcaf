"""The sending side of InstallSnapshot, which sends a snapshot to each peer in parts.

- The leader starts a transfer, and finishes it even if it loses its leadership (``snapshot_receiver.py``).
- Each response reports how many bytes the peer has. The first message is a *probe*, an empty part that asks where to
  start. Several parts are then in flight at a time, so that the link stays busy.
- After a heartbeat interval without sending, the sender probes again. The peer responds in order, so a probe response
  without progress means that the parts in flight were lost or rejected. The sender then sends one part at a time until
  the peer accepts one.
- Any other response without progress triggers nothing, so duplicate responses do not multiply the traffic.
"""

import math
from collections.abc import Callable
from typing import Final

from tq import limits
from tq.raft.log import voter_lists
from tq.raft.log.voter_lists import MembershipList
from tq.raft.messages import ContinuedPart, Message, SnapshotAck, SnapshotPart
from tq.raft.snapshots import SnapshotId, SnapshotSource

RESTARTS_MAX: Final = 2


class SnapshotSender:
    """The state of one snapshot transfer.

    Attributes:
        last_progress_s: when the peer last reported more bytes, or when the transfer started.
        last_response_s: when the peer last responded to any message.
        last_sent_s: when the last part or probe was sent.
        restarts: how often the peer started again from offset 0, for example after a digest mismatch.
    """

    def __init__(self, source: SnapshotSource, membership: MembershipList | None, now_s: float) -> None:
        """Prepare to send the snapshot in ``source``, together with the cluster's ``membership`` that belongs to it."""
        self.source = source
        self._voters = b"" if membership is None else voter_lists.pack(membership)
        self.last_progress_s = self.last_response_s = now_s
        self.restarts = 0
        self._acked_bytes: int | None = None  # How many bytes the peer has, or None before its first response.
        self._next_offset = 0
        # How many parts may be in flight.
        self._window_parts = limits.SNAPSHOT_PARTS_MAX
        # Whether a probe is still unanswered.
        self._is_probing = False
        self.last_sent_s = -math.inf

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

    def next_part(
        self, kind: type[SnapshotPart], term: int, wall_ms: int, now_s: float, *, resend_s: float, part_bytes: int
    ) -> SnapshotPart | None:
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
        elif now_s < self.last_sent_s + resend_s:
            return None
        else:
            self.source.keep(self)
            self._is_probing = True
        self.last_sent_s = now_s
        return kind(
            term, wall_ms, snapshot.index, snapshot.term, snapshot.size, snapshot.digest, self._voters, offset, data
        )


class OutgoingSnapshots:
    """The transfers that this node is sending, in any role.

    Attributes:
        source: the snapshot for peers that need one, if any.
        senders: the transfer of ``source`` to each peer.
    """

    def __init__(self, send: Callable[[str, Message], None], *, resend_s: float, part_bytes: int) -> None:
        self.source: SnapshotSource | None = None
        self.senders: dict[str, SnapshotSender] = {}
        self._send = send
        self._resend_s = resend_s
        self._part_bytes = part_bytes

    def offer(self, source: SnapshotSource | None) -> None:
        """Set the snapshot to send, and abandon the transfers of any other."""
        if source is not self.source:
            self.source = source
            self.senders.clear()

    def next_deadline_s(self) -> float:
        """Return when the next probe is due."""
        return min(sender.last_sent_s for sender in self.senders.values()) + self._resend_s

    def handle_ack(self, peer: str, ack: SnapshotAck, now_s: float) -> None:
        """Advance the transfer to ``peer``, or end it if the peer has the snapshot or has rejected it."""
        sender = self.senders.get(peer)
        if sender is None:
            return
        sender.last_response_s = now_s
        if ack.index == 0 or (ack.done and ack.index >= sender.source.id.index):
            del self.senders[peer]
        elif not ack.done:
            sender.handle_ack(SnapshotId(ack.index, ack.snapshot_term, ack.size, ack.digest), ack.offset, now_s)
            # A peer restarts a transfer when the digest is wrong. If that keeps happening, a new snapshot is needed.
            if sender.restarts > RESTARTS_MAX:
                self.offer(None)

    def send_parts(self, term: int, wall_ms: int, now_s: float, *, is_leader: bool) -> None:
        """Send the parts that are due, and abandon the transfers to peers that have been silent for too long."""
        kind = SnapshotPart if is_leader else ContinuedPart
        for peer, sender in list(self.senders.items()):
            if now_s - sender.last_response_s >= limits.SNAPSHOT_KEEP_MS / 1000:
                del self.senders[peer]
                continue
            while part := sender.next_part(
                kind, term, wall_ms, now_s, resend_s=self._resend_s, part_bytes=self._part_bytes
            ):
                self._send(peer, part)
