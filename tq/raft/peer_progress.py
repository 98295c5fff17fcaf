"""The leader's replication state for one peer."""

import math
from collections import deque

from tq import limits
from tq.raft.messages import SnapshotAck

CAUGHT_UP_LAG_S = 1.0


class PeerProgress:
    """The leader's replication state for one peer."""

    __slots__ = (
        "acked_round",
        "catch_up_progress_s",
        "caught_up_s",
        "clients_until_s",
        "commit_due_s",
        "commit_sent",
        "hold_until_s",
        "inflight",
        "inflight_bytes",
        "is_paused",
        "is_trailing",
        "is_voter",
        "last_response_s",
        "last_sent_s",
        "match_index",
        "match_sequence",
        "next_index",
        "reported_index",
        "reset_sequence",
        "sent_round",
        "sequence",
        "snapshot_report",
        "snapshot_report_s",
        "target_index",
        "target_set_s",
    )

    def __init__(self, next_index: int, now_s: float, *, is_voter: bool = True) -> None:
        self.is_voter = is_voter
        self.next_index = next_index  # The next entry to send.
        self.match_index = 0  # The last entry that the peer has acknowledged.
        self.sequence = 0  # Appends to this peer are numbered, and this is the number of the last one.
        self.match_sequence = 0  # The value of ``sequence`` when ``match_index`` last increased.
        self.reset_sequence = 0  # The value of ``sequence`` when a rejection last moved ``next_index`` back.
        self.reported_index = 0  # The match index that was last passed to the PySyncObj library.
        self.inflight: deque[tuple[int, int]] = deque()  # (last index, bytes) of each unacknowledged append
        self.inflight_bytes = 0
        self.is_paused = False  # No entries are sent, because of flow control, a hold, or a missing snapshot.
        self.is_trailing = False  # The quorum did not need the peer's latest acknowledgement.
        self.hold_until_s = math.inf  # When the hold on a trailing voter's entries ends, if there is one.
        self.clients_until_s = -math.inf  # Until when the peer counts as having clients.
        # The peer's latest report that a former leader is sending it a snapshot, and when that arrived.
        self.snapshot_report: SnapshotAck | None = None
        self.snapshot_report_s = -math.inf
        # After installing a snapshot, the peer fetches the later entries. This is when it last made progress on them,
        # or None if it is not doing so.
        self.catch_up_progress_s: float | None = None
        self.last_response_s = now_s
        self.last_sent_s = -math.inf
        self.commit_sent = 0  # The commit index in the last append.
        self.commit_due_s = math.inf  # when the peer must be sent the new commit index
        self.acked_round = 0  # The latest heartbeat round for linearizable reads that the peer has confirmed.
        self.sent_round = 0  # The latest such round that was sent to the peer.
        self.caught_up_s: float | None = None  # since when the peer has been caught up
        # A recent end of the log that the peer must reach to count as caught up, and when it was chosen.
        self.target_index, self.target_set_s = next_index - 1, now_s

    @property
    def is_held(self) -> bool:
        """Whether sending is paused only so that the peer's next entries form one batch."""
        return self.hold_until_s != math.inf

    def update_caught_up(self, last_index: int, now_s: float) -> None:
        """Update ``caught_up_s``, the time since which the peer has kept up with the leader's log.

        A peer may never reach the end of a busy log, because the end keeps moving. The peer is therefore given a fixed
        target index. Whenever it reaches the target, it counts as caught up, and the current end of the log becomes the
        next target. The peer stops counting as caught up if it takes more than ``CAUGHT_UP_LAG_S`` to reach a target.
        """
        if self.match_index >= self.target_index:
            self.caught_up_s = now_s if self.caught_up_s is None else self.caught_up_s
            self.target_index, self.target_set_s = last_index, now_s
        elif now_s > self.target_set_s + CAUGHT_UP_LAG_S:
            self.caught_up_s = None

    def acknowledge(self, index: int) -> None:
        """Remove the appends up to ``index`` from the in-flight window."""
        while self.inflight and self.inflight[0][0] <= index:
            self.inflight_bytes -= self.inflight.popleft()[1]

    def clear_inflight(self) -> None:
        """Forget the unacknowledged appends, so that they no longer count against the flow control limits."""
        self.inflight.clear()
        self.inflight_bytes = 0

    def is_full(self, divisor: int = 1) -> bool:
        """Return whether the data in flight has reached ``1 / divisor`` of either in-flight limit."""
        return (
            self.inflight_bytes * divisor >= limits.PEER_INFLIGHT_BYTES_MAX
            or len(self.inflight) * divisor >= limits.PEER_INFLIGHT_MESSAGES_MAX
        )
