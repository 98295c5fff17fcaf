"""A leader's view of the others: what was sent, what is known to be there, what they say.

Theory
- SyncObj decides what to send: it walks each member's cursor over the log. Here its appends become messages with a
  sequence number, until as much is unacknowledged as ``PEER_INFLIGHT_*`` allow; then the member is paused
  (SyncObj takes it for disconnected) until half of it is acknowledged.
- An acknowledgement is fed to SyncObj up to what is **synced here**: it counts the leader as having all. What is
  above waits for our sync. After each, the cursor is set anew, because SyncObj pulls it back and would send again.
- Heartbeats are empty appends at the cursor. They go out when nothing was sent for a heartbeat's time, or when a read
  waits, and COMMIT_TELL_MS after the commit index moved: under load the next append tells it before that, and two
  messages to each member instead of one were a third of what a lone request costs. A lost append makes the next
  of them be rejected.
- A rejection resets the cursor once: those that answer what was sent before the reset are ignored.
- A member that rejects what it has acknowledged, in answer to something sent after that was known, has lost it.
- **Reads**: a round of heartbeats begins after the read came; when a majority answered in this term, nobody else
  can have been committing in between.
- What members say counts at the time when they said it (check-quorum).
- **Who does not vote is not SyncObj's business**: followers are sent what is synced here, by ``feed_followers``. When
  one gets its vote, SyncObj learns what it has.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection

from tq import limits
from tq.errors import InternalError
from tq.raft.log.journal import Journal
from tq.raft.messages import Ack, Append, Lost, Message, Reject, SnapshotAck
from tq.raft.pysyncobj_adapter import SyncObjAdapter, count_batch_entries
from tq.raft.snapshot_sender import SnapshotSender
from tq.raft.snapshots import SnapshotId, SnapshotSource

_ACTIVE_HEARTBEATS = 10
_QUORUM_HEARTBEATS = 3
_SNAPSHOT_RESTARTS_MAX = 2
_CAUGHT_UP_LAG_S = 1.0
_PROGRESS_REPORT_TIMEOUT_S = 10.0

Send = Callable[[str, Message], None]


class PeerProgress:
    """One member. ``sequence`` is of the last append sent, ``next_index`` behind the last entry sent."""

    __slots__ = (
        "acked_round",
        "catch_up_progress_s",
        "caught_up_s",
        "commit_due_s",
        "commit_sent",
        "inflight",
        "inflight_bytes",
        "is_paused",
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
        "snapshot_sender",
        "target_index",
        "target_set_s",
    )  # fmt: skip

    def __init__(self, next_index: int, now_s: float, *, is_voter: bool = True) -> None:
        self.is_voter = is_voter
        self.next_index = next_index
        self.match_index = 0
        self.match_sequence = self.reset_sequence = self.sequence = 0
        self.reported_index = 0
        self.inflight: deque[tuple[int, int]] = deque()  # last index, bytes
        self.inflight_bytes = 0
        self.is_paused = False
        self.snapshot_sender: SnapshotSender | None = None
        self.catch_up_progress_s: float | None = (
            None  # when it last got more of what follows its snapshot; None: it has that
        )
        self.last_response_s = now_s
        self.last_sent_s = float("-inf")
        self.commit_sent = 0
        self.commit_due_s = float("inf")  # when a commit index that it does not know must be told
        self.acked_round = 0
        self.sent_round = 0
        self.caught_up_s: float | None = None  # since when it has what there was a moment before
        self.target_index, self.target_set_s = next_index - 1, now_s

    def update_caught_up(self, last_index: int, now_s: float) -> None:
        """Whether it keeps up: it has the end of the log as that was at most ABREAST_S ago."""
        if self.match_index >= self.target_index:
            self.caught_up_s = now_s if self.caught_up_s is None else self.caught_up_s
            self.target_index, self.target_set_s = last_index, now_s
        elif now_s > self.target_set_s + _CAUGHT_UP_LAG_S:
            self.caught_up_s = None

    def acknowledge(self, index: int) -> None:
        while self.inflight and self.inflight[0][0] <= index:
            self.inflight_bytes -= self.inflight.popleft()[1]

    def clear_inflight(self) -> None:
        self.inflight.clear()
        self.inflight_bytes = 0

    def is_full(self, part: int = 1) -> bool:
        """Whether as much is in flight as ``1 / part`` of what may be."""
        return (
            self.inflight_bytes * part >= limits.PEER_INFLIGHT_BYTES_MAX
            or len(self.inflight) * part >= limits.PEER_INFLIGHT_MESSAGES_MAX
        )


class Leader:
    """
    Attributes:
        term: the one that this node leads with others, as SyncObj has it; 0 if none.
        progress: of each of them; empty if none.
        round: the last round of reads; 0 if there was none.
        source: the snapshot to send to who needs one, if there is one.
    """

    def __init__(
        self, core: SyncObjAdapter, journal: Journal, send: Send, *, heartbeat_s: float, part_bytes: int, ready_ms: int
    ) -> None:
        self.term = self.read_round = 0
        self.progress: dict[str, PeerProgress] = {}
        self.snapshot_source: SnapshotSource | None = None
        self._syncobj = core
        self._journal = journal
        self._send = send
        self._heartbeat_s = heartbeat_s
        self._part_bytes = part_bytes
        self._ready_s = ready_ms / 1000
        self._now_s = 0.0
        self._wall_ms = 0

    def start_term(self, peers: list[str], followers: list[str], now_s: float, wall_ms: int) -> None:
        """SyncObj leads another term."""
        self.term, self.read_round = self._syncobj.term, 0
        self.progress = {peer: PeerProgress(self._journal.last_index, now_s) for peer in peers}
        self.progress |= {peer: self._new_non_voter(now_s) for peer in followers}
        self.set_time(now_s, wall_ms)

    def _new_non_voter(self, now_s: float) -> PeerProgress:
        return PeerProgress(self._journal.durable_index + 1, now_s, is_voter=False)

    def end_term(self) -> None:
        """SyncObj may send to all again, when it has something to say."""
        for peer, progress in self.progress.items():
            if progress.is_paused:
                self._resume(peer, progress)
        self.term = self.read_round = 0
        self.progress = {}

    def set_time(self, now_s: float, wall_ms: int) -> None:
        """Before SyncObj sends, and before what is below."""
        self._now_s, self._wall_ms = now_s, wall_ms

    # ---- sending -----------------------------------------------------------------------------------

    def send_entries(self, peer: str, prev_index: int, prev_term: int, count: int) -> bool:
        """SyncObj sends ``count`` entries behind ``prev_index``. Returns whether it may send more to ``peer``."""
        if count == 0:
            return True  # its own heartbeats; ours are below
        journal, progress = self._journal, self.progress[peer]
        first = prev_index + 1
        is_old = journal.get_cached(first) is None
        payloads = journal.read_payloads(first, count)
        entries = tuple((journal.term_at(first + at), payload) for at, payload in enumerate(payloads))
        size = sum(len(payload) for _, payload in entries)
        progress.next_index = prev_index + count + 1
        progress.inflight.append((progress.next_index - 1, size))
        progress.inflight_bytes += size
        self._send_append(peer, progress, prev_index, prev_term, entries)
        if progress.next_index > journal.last_index:
            progress.catch_up_progress_s = None
        progress.is_paused = (
            is_old or progress.is_full()
        )  # what must be read goes a message at a time, or we would stand still
        return not progress.is_paused

    @property
    def has_unsent_entries(self) -> bool:
        """Whether there is something to send to a member that may be sent to."""
        last_index = self._journal.last_index
        return any(
            progress.next_index <= last_index and not progress.is_paused and progress.is_voter
            for progress in self.progress.values()
        )

    def replicate_to_non_voters(self) -> None:
        """Send them what they lack of what is synced here: of more, a group of one voter does not know itself whether
        it will last."""
        journal = self._journal
        for peer, progress in self.progress.items():
            while not (progress.is_voter or progress.is_paused) and progress.next_index <= journal.durable_index:
                first = progress.next_index
                count = count_batch_entries(journal, first, journal.durable_index + 1 - first)
                self.send_entries(peer, first - 1, journal.term_at(first - 1), count)

    def send_heartbeats(self, now_s: float) -> None:
        """Send those that are due."""
        commit_index = self._syncobj.commit_index
        for peer, progress in self.progress.items():
            if commit_index > progress.commit_sent:
                progress.commit_due_s = min(progress.commit_due_s, now_s + limits.COMMIT_NOTIFY_MS / 1000)
            if (
                now_s >= progress.last_sent_s + self._heartbeat_s
                or now_s >= progress.commit_due_s
                or self.read_round > progress.sent_round
            ):
                prev_index = max(progress.next_index - 1, self._journal.base_index)
                self._send_append(peer, progress, prev_index, self._journal.term_at(prev_index), ())

    def _send_append(
        self, peer: str, progress: PeerProgress, prev_index: int, prev_term: int, entries: tuple[tuple[int, bytes], ...]
    ) -> None:
        progress.sequence += 1
        progress.last_sent_s = self._now_s
        progress.commit_sent = self._syncobj.commit_index
        progress.commit_due_s = float("inf")
        progress.sent_round = self.read_round
        self._send(
            peer,
            Append(
                self.term, progress.sequence, self.read_round, self._wall_ms, prev_index, prev_term, progress.commit_sent,
                entries,
            ),
        )  # fmt: skip

    def next_deadline_s(self) -> float:
        """When the next heartbeat is due, as it is compared above."""
        return min(
            min(progress.last_sent_s + self._heartbeat_s, progress.commit_due_s) for progress in self.progress.values()
        )

    def set_members(self, peers: list[str], followers: list[str], anew: Collection[str], now_s: float) -> None:
        """The members are others now; SyncObj knows of the voters. anew: whose directory is another than before."""
        known = {peer: progress for peer, progress in self.progress.items() if peer not in anew}
        self.progress = {peer: known.get(peer) or PeerProgress(self._journal.last_index, now_s) for peer in peers}
        for peer in followers:
            follower = known.get(peer)
            self.progress[peer] = follower if follower and not follower.is_voter else self._new_non_voter(now_s)
        for peer in peers:
            progress = self.progress[peer]
            if not progress.is_voter:
                self._promote(peer, progress)

    def _promote(self, peer: str, progress: PeerProgress) -> None:
        """SyncObj takes it for one that has nothing, and whose cursor stands at the end."""
        progress.is_voter, progress.reported_index = True, 0
        self._report_match_index(peer, progress)
        self._syncobj.feed_next_index(peer, progress.next_index, progress.last_response_s)
        if progress.is_paused:
            self._syncobj.pause(peer)

    # ---- what members answer -----------------------------------------------------------------------

    def handle_response(self, peer: str, answer: Ack | Reject | SnapshotAck, now_s: float) -> bool:
        """Returns whether SyncObj has work of it."""
        if isinstance(answer, Ack):
            return self._handle_ack(peer, answer, now_s)
        if isinstance(answer, Reject):
            self._handle_reject(peer, answer, now_s)
        else:
            self._handle_snapshot_ack(peer, answer, now_s)
        return True

    def _handle_ack(self, peer: str, ack: Ack, now_s: float) -> bool:
        """Returns whether SyncObj has work of it: something to commit, or to send.
        What a majority had before is neither."""
        progress = self._record_response(peer, ack, now_s)
        if ack.matched_index > self._journal.last_index:
            raise InternalError(
                f"{peer} acknowledged entry {ack.matched_index} in term {self.term}, but the leader's log ends at "
                f"entry {self._journal.last_index}"
            )
        if ack.matched_index > progress.match_index:
            progress.match_index = ack.matched_index
            progress.match_sequence = progress.sequence
            if progress.catch_up_progress_s is not None:
                progress.catch_up_progress_s = now_s
            progress.acknowledge(ack.matched_index)
            progress.next_index = max(progress.next_index, ack.matched_index + 1)
        progress.update_caught_up(self._journal.last_index, now_s)
        is_news = self._report_match_index(peer, progress)
        if progress.is_paused and not progress.is_full(2) and not self._needs_snapshot(progress):
            self._resume(peer, progress)
            return True
        return is_news

    def _handle_reject(self, peer: str, reject: Reject, now_s: float) -> None:
        progress = self._record_response(peer, reject, now_s)
        if progress.is_voter:
            self._syncobj.feed_keepalive(peer, now_s)
        if reject.sequence <= progress.reset_sequence:
            return
        if reject.sequence > progress.match_sequence and reject.prev_index <= progress.match_index:
            self._send(peer, Lost(self.term, progress.match_index))
            return
        progress.reset_sequence = progress.sequence
        progress.next_index = max(reject.matched_index, progress.match_index) + 1
        progress.clear_inflight()
        if self._needs_snapshot(progress):
            self._pause(peer, progress)
            return
        self._report_next_index(peer, progress, now_s)
        if progress.is_paused:
            self._resume(peer, progress)

    def _report_next_index(self, peer: str, progress: PeerProgress, now_s: float) -> None:
        if progress.is_voter:
            self._syncobj.feed_next_index(peer, progress.next_index, now_s)

    def on_compacted(self) -> None:
        """The log begins further behind now."""
        for peer, progress in self.progress.items():
            if self._needs_snapshot(progress):
                self._pause(peer, progress)

    def on_synced(self) -> bool:
        """More is durable here: acknowledgements that waited for it count now, and followers get it. Returns whether
        there were any."""
        waited = [
            item
            for item in self.progress.items()
            if not item[1].is_voter or item[1].match_index > item[1].reported_index
        ]
        for peer, progress in waited:
            self._report_match_index(peer, progress)
        return bool(waited)

    def _record_response(self, peer: str, answer: Ack | Reject, now_s: float) -> PeerProgress:
        progress = self.progress[peer]
        if now_s > progress.last_response_s + _CAUGHT_UP_LAG_S:
            progress.caught_up_s = None
        progress.last_response_s = now_s
        progress.acked_round = max(progress.acked_round, answer.round)
        return progress

    def _report_match_index(self, peer: str, progress: PeerProgress) -> bool:
        """Tell SyncObj what it has. Returns whether there is something to commit, or to send to a follower."""
        core = self._syncobj
        if not progress.is_voter:
            return progress.next_index <= self._journal.durable_index
        durable_index = min(progress.match_index, self._journal.durable_index)
        if durable_index <= progress.reported_index:
            core.feed_keepalive(peer, progress.last_response_s)
            return False
        progress.reported_index = durable_index
        core.feed_ack(peer, durable_index, progress.last_response_s)
        if progress.next_index != durable_index + 1:
            core.feed_next_index(peer, progress.next_index, progress.last_response_s)
        return durable_index > core.commit_index

    def _pause(self, peer: str, progress: PeerProgress) -> None:
        progress.is_paused = True
        if progress.is_voter:
            self._syncobj.pause(peer)

    def _resume(self, peer: str, progress: PeerProgress) -> None:
        progress.is_paused = False
        if progress.is_voter:
            self._syncobj.resume(peer)

    # ---- snapshots ---------------------------------------------------------------------------------

    def _needs_snapshot(self, progress: PeerProgress) -> bool:
        return progress.next_index <= self._journal.base_index

    @property
    def wants_snapshot(self) -> bool:
        """Whether a member that is there needs one, and none that is good for it is offered."""
        return not self._is_usable(self.snapshot_source) and any(
            map(self._is_awaiting_snapshot, self.progress.values())
        )

    def _is_usable(self, source: SnapshotSource | None) -> bool:
        return source is not None and source.id.index >= self._journal.base_index

    def _is_awaiting_snapshot(self, progress: PeerProgress) -> bool:
        return self._needs_snapshot(progress) and self._is_active(progress)

    def _is_active(self, progress: PeerProgress) -> bool:
        """It was heard lately: nothing is kept, and nothing made, for who is away."""
        return self._now_s - progress.last_response_s < _ACTIVE_HEARTBEATS * self._heartbeat_s

    def _can_resume(self, progress: PeerProgress) -> bool:
        """Its link may be cut for a moment: what it has of a copy is of use as long as the log behind that is there."""
        return self._now_s - progress.last_response_s < limits.SNAPSHOT_KEEP_MS / 1000

    def get_compaction_limit(self, now_s: float) -> int | None:
        """The log must not be compacted above it now, or a member that is sent a snapshot needs another: until it has
        got it, and then what came meanwhile. However long that takes: as long as it gets more."""
        held = []
        for progress in self.progress.values():
            if progress.snapshot_sender is not None:
                grew_s, index = progress.snapshot_sender.last_progress_s, progress.snapshot_sender.source.id.index
            elif progress.catch_up_progress_s is not None and self._can_resume(progress):
                grew_s, index = progress.catch_up_progress_s, progress.match_index
            else:
                continue
            if now_s - grew_s < limits.SNAPSHOT_HOLD_MS / 1000:
                held.append(index)
        return min(held, default=None)

    def send_snapshots(self, now_s: float) -> None:
        """The parts that are due. Raises OSError."""
        for peer, progress in self.progress.items():
            sending = progress.snapshot_sender
            if sending is None and self.snapshot_source is None:
                continue
            if (
                sending is not None
                and sending.restarts > _SNAPSHOT_RESTARTS_MAX
                and sending.source is self.snapshot_source
            ):
                self.snapshot_source = None  # it arrives damaged each time: another must be made
            is_wanted = self._needs_snapshot(progress) and self._can_resume(progress)
            if not is_wanted or (sending is not None and sending.source is not self.snapshot_source):
                sending = None
            source = self.snapshot_source if self._is_usable(self.snapshot_source) else None
            if sending is None and source is not None and self._is_awaiting_snapshot(progress):
                sending = SnapshotSender(source, self._journal.membership.at(source.id.index), now_s)
            progress.snapshot_sender = sending
            while sending is not None:
                part = sending.next_part(self.term, self._wall_ms, now_s, self._heartbeat_s, self._part_bytes)
                if part is None:
                    break
                self._send(peer, part)

    def _handle_snapshot_ack(self, peer: str, answer: SnapshotAck, now_s: float) -> None:
        progress = self.progress[peer]
        progress.last_response_s = now_s
        if answer.done:
            self._handle_ack(peer, Ack(self.term, 0, 0, answer.wall_ms, answer.index), now_s)
            if progress.snapshot_sender is not None and progress.snapshot_sender.source.id.index <= answer.index:
                progress.snapshot_sender = None
                progress.catch_up_progress_s = now_s
            if not self._needs_snapshot(progress) and progress.is_paused:
                self._report_next_index(peer, progress, now_s)
                self._resume(peer, progress)
            return
        if progress.is_voter:
            self._syncobj.feed_keepalive(peer, now_s)
        if progress.snapshot_sender is not None:
            snapshot_id = SnapshotId(answer.index, answer.snapshot_term, answer.size, answer.digest)
            progress.snapshot_sender.handle_ack(snapshot_id, answer.offset, now_s)

    def find_most_up_to_date(self, among: Collection[str] | None = None) -> str:
        """The voter that has most of the log, of those that answered last."""
        return max(
            among or [peer for peer, progress in self.progress.items() if progress.is_voter],
            key=lambda peer: (self.progress[peer].match_index, self.progress[peer].last_response_s, peer),
        )

    # ---- members that come and go --------------------------------------------------------------------

    def is_unavailable(self, peer: str) -> bool:
        """Whether it has been silent for so long that it may be gone, and not only slow."""
        return peer in self.progress and self._now_s - self.progress[peer].last_response_s >= self._ready_s

    def has_active_quorum(self, voters: Collection[str]) -> bool:
        """Whether most of these answer now; this node is one of them."""
        since_s = self._now_s - _QUORUM_HEARTBEATS * self._heartbeat_s
        others = [self.progress[id] for id in voters if id in self.progress]
        heard = [progress for progress in others if progress.match_index and progress.last_response_s >= since_s]
        return len(heard) + 1 > len(voters) // 2

    def is_ready_to_vote(self, peer: str) -> bool:
        """Whether a follower has kept up for long enough to vote."""
        progress = self.progress.get(peer)
        return (
            progress is not None
            and progress.caught_up_s is not None
            and self._is_active(progress)
            and self._now_s - progress.caught_up_s >= self._ready_s
        )

    def missing_bytes(self) -> dict[str, int | None]:
        """What those members lack that do not keep up: of a snapshot, and of the log behind it. None: its snapshot is
        still being made. A slow link may hold back for a while what they answer."""
        return {
            peer: self._missing_bytes(progress)
            for peer, progress in self.progress.items()
            if (progress.caught_up_s is None or self._needs_snapshot(progress))
            and self._now_s - progress.last_response_s < _PROGRESS_REPORT_TIMEOUT_S
        }

    def _missing_bytes(self, progress: PeerProgress) -> int | None:
        if not self._needs_snapshot(progress):
            return self._journal.bytes_after(progress.match_index)
        if progress.snapshot_sender is None:
            return None
        return progress.snapshot_sender.missing_bytes + self._journal.bytes_after(
            progress.snapshot_sender.source.id.index
        )

    # ---- reads -------------------------------------------------------------------------------------

    def confirmed_round(self) -> int:
        """The highest round that a majority has answered."""
        rounds = sorted(
            (progress.acked_round for progress in self.progress.values() if progress.is_voter), reverse=True
        )
        quorum = (len(rounds) + 1) // 2 + 1
        return rounds[quorum - 2] if quorum >= 2 else self.read_round
