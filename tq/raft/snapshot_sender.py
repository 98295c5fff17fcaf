"""Sends a snapshot to one member, in parts: each answer says how much of it is there.

- The first message is empty: a question where to begin. Then some parts are under way at a time, so that the next
  one is there when the last one is synced.
- If nothing was sent for a heartbeat's time, the same question is put again. What came before it is answered before
  it, so an answer to it that brings nothing new means that the parts on their way were lost or refused. Then one part
  goes alone, until the member has taken it.
- An answer that nobody asked for and that brings nothing new sends nothing, so that repeated answers do not multiply.
"""

from __future__ import annotations

from tq import limits
from tq.raft.log import voter_lists
from tq.raft.log.voter_lists import MembershipList
from tq.raft.messages import SnapshotPart
from tq.raft.snapshots import SnapshotId, SnapshotSource


class SnapshotSender:
    """
    Attributes:
        grew_s: when the member last had more of it; at first, when it began.
        restarts: how often the member had to begin again: what arrived was not what was promised.
    """

    def __init__(self, source: SnapshotSource, voters: MembershipList | None, now_s: float) -> None:
        self.source = source
        self._voters = b"" if voters is None else voter_lists.pack(voters)
        self.last_progress_s = now_s
        self.restarts = 0
        self._acked_bytes: int | None = None  # bytes that the member has; not known before the first answer
        self._next_offset = 0  # where the next part begins
        self._window_parts = limits.SNAPSHOT_PARTS_MAX
        self._is_probing = False
        self._last_sent_s = float("-inf")

    @property
    def missing_bytes(self) -> int:
        """What the member does not have yet, as far as it said."""
        return self.source.id.size - (self._acked_bytes or 0)

    def handle_ack(self, snapshot_id: SnapshotId, offset: int, now_s: float) -> None:
        if snapshot_id != self.source.id or offset > snapshot_id.size:
            return
        if self._acked_bytes is not None and offset > self._acked_bytes:
            self.last_progress_s = now_s
            self._next_offset = max(self._next_offset, offset)
            self._window_parts = limits.SNAPSHOT_PARTS_MAX
        elif offset != self._acked_bytes:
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
        """What to send now, if anything is due; there may be more. Raises OSError."""
        snapshot = self.source.id
        here, offset, data = self._acked_bytes, self._next_offset, b""
        if here is not None and offset < min(snapshot.size, here + self._window_parts * part_bytes):
            data = self.source.read(offset, part_bytes)
            self._next_offset = min(snapshot.size, offset + part_bytes)
        elif now_s < self._last_sent_s + resend_s:
            return None
        else:
            self._is_probing = True
        self._last_sent_s = now_s
        return SnapshotPart(
            term, wall_ms, snapshot.index, snapshot.term, snapshot.size, snapshot.digest,
            self._voters, offset, data,
        )  # fmt: skip
