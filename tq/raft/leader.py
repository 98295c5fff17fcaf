"""The leader's side of replication: what was sent to each peer, what each has acknowledged, and flow control.

PySyncObj is the Raft library that tq builds on. It selects the entries to send and advances the commit index, but only
during a *tick*, a call that the node makes when there is work to do.

- PySyncObj decides what to send by advancing each voter's next index. This module turns its appends into messages with
  sequence numbers. When the unacknowledged data reaches the ``PEER_INFLIGHT_*`` limits, the peer is paused until half
  of it is acknowledged. PySyncObj treats a paused peer as disconnected.
- PySyncObj assumes that the leader has all of its own entries. It therefore receives an acknowledgement only up to the
  index that is **synced on the leader**, and the rest after the leader's sync. PySyncObj resets the next index on each
  acknowledgement, so this module restores it to avoid sending entries twice.
- **A trailing voter gets entries in batches** (decision 0016). Among three voters, the follower that acknowledges an
  entry last is *trailing*. After an append to it, its next entries are *held* for ``FOLLOWER_DELAY_MS``. If the faster
  follower stalls, the trailing one completes the quorum after that delay, and the two swap roles.
- A heartbeat is an empty append at the next index. It is sent after a heartbeat interval without messages, when a read
  is waiting, and ``FOLLOWER_DELAY_MS`` after the commit index advances. Under load, the next append carries the commit
  index before that delay ends. If an append is lost, the peer rejects the next heartbeat.
- A peer that has recently relayed a request has clients that read their own writes from its state. Its entries are
  therefore not held, and it is sent a new commit index after ``COMMIT_NOTIFY_MS``.
- A rejection resets the next index once. Rejections of appends that were sent before the reset are ignored.
- A peer has lost data if it rejects an entry that it had acknowledged before the rejected append was sent.
- **Linearizable reads** use ReadIndex: a heartbeat round starts after the read arrives. Once a majority has responded
  in this term, no other leader can have committed anything before that.
- For the quorum check, a response counts at the time when it arrived, even if it is reported to PySyncObj later.
- **PySyncObj is not aware of non-voters.** ``replicate_to_non_voters`` sends them the synced entries. PySyncObj learns
  their progress when they are promoted.
"""

import math
from collections.abc import Callable, Collection

from tq import limits
from tq.errors import InternalError
from tq.raft.log.journal import Journal
from tq.raft.messages import Ack, Append, Lost, Message, Reject, SnapshotAck
from tq.raft.peer_progress import CAUGHT_UP_LAG_S, PeerProgress
from tq.raft.pysyncobj_adapter import SyncObjAdapter, count_batch_entries
from tq.raft.snapshot_sender import OutgoingSnapshots, SnapshotSender
from tq.raft.snapshots import SnapshotSource

_ACTIVE_HEARTBEATS = 10
_QUORUM_HEARTBEATS = 3
_PROGRESS_REPORT_TIMEOUT_S = 10.0
_CLIENT_IDLE_S = 5.0  # A peer counts as having clients for this long after it has relayed a request.
_HOLD_BYTES_MAX = 64 * limits.KIB  # Combining appends that are larger than this gains nothing.

Send = Callable[[str, Message], None]


class Leader:
    """The leader's replication state for all peers.

    Attributes:
        term: the term in which this node is replicating to peers, or 0.
        progress: the state of each peer. It is empty while ``term`` is 0.
        read_round: the number of the latest read round, or 0.
    """

    def __init__(
        self,
        syncobj: SyncObjAdapter,
        journal: Journal,
        send: Send,
        snapshots: OutgoingSnapshots,
        *,
        heartbeat_s: float,
        ready_ms: int,
    ) -> None:
        self.term = self.read_round = 0
        self.progress: dict[str, PeerProgress] = {}
        self._snapshots = snapshots
        self._syncobj = syncobj
        self._journal = journal
        self._send = send
        self._heartbeat_s = heartbeat_s
        # This duration has two uses. A non-voter must stay caught up for this long before it is promoted, and a peer
        # that is silent for this long counts as unavailable.
        self._ready_s = ready_ms / 1000
        self._now_s = 0.0
        self._wall_ms = 0

    def start_term(self, peers: list[str], non_voters: list[str], now_s: float, wall_ms: int) -> None:
        """Create fresh replication state for every peer, because this node has just won an election.

        ``peers`` are the other voters. Sending to them starts at the log's last entry. A peer that lacks earlier
        entries rejects that append, and the leader then moves back.
        """
        self.term, self.read_round = self._syncobj.term, 0
        self.progress = {peer: PeerProgress(self._journal.last_index, now_s) for peer in peers}
        self.progress |= {peer: self._new_non_voter(now_s) for peer in non_voters}
        self.set_time(now_s, wall_ms)

    def _new_non_voter(self, now_s: float) -> PeerProgress:
        """Return the initial state of a non-voter, which is only ever sent entries that the leader has synced."""
        return PeerProgress(self._journal.durable_index + 1, now_s, is_voter=False)

    def end_term(self) -> None:
        """Discard the replication state, because this node is no longer the leader or has no peers left.

        A peer to which sending was paused appears disconnected to the PySyncObj library. It is resumed first, or the
        library would not request its vote in a later election.
        """
        for peer, progress in self.progress.items():
            if progress.is_paused:
                self._resume(peer, progress)
        self.term = self.read_round = 0
        self.progress = {}

    def set_time(self, now_s: float, wall_ms: int) -> None:
        """Set the time for the calls that follow, including those that PySyncObj makes during a tick."""
        self._now_s, self._wall_ms = now_s, wall_ms

    # ---- sending -----------------------------------------------------------------------------------

    def send_entries(self, peer: str, prev_index: int, prev_term: int, count: int) -> bool:
        """Send the ``count`` entries after ``prev_index``, and return whether more may be sent to ``peer`` now."""
        if count == 0:
            return True  # ignore PySyncObj's heartbeats; send_heartbeats replaces them
        journal, progress = self._journal, self.progress[peer]
        first = prev_index + 1
        is_from_disk = journal.get_cached(first) is None
        payloads = journal.read_payloads(first, count)
        entries = tuple([(journal.term_at(index), payload) for index, payload in enumerate(payloads, first)])
        size = sum(map(len, payloads))
        progress.next_index = prev_index + count + 1
        progress.inflight.append((progress.next_index - 1, size))
        progress.inflight_bytes += size
        self._send_append(peer, progress, prev_index, prev_term, entries)
        if progress.next_index > journal.last_index:
            progress.catch_up_progress_s = None
        # Read one message at a time from disk, to avoid stalling the event loop.
        progress.is_paused = is_from_disk or progress.is_full()
        if not progress.is_paused and self._should_hold(progress, size):
            progress.is_paused, progress.hold_until_s = True, self._now_s + limits.FOLLOWER_DELAY_MS / 1000
        return not progress.is_paused

    def _should_hold(self, progress: PeerProgress, sent_bytes: int) -> bool:
        """Return whether a peer that was just sent an append should get its next entries later, in one batch."""
        return (
            progress.is_trailing
            and progress.next_index > self._journal.last_index
            and self._now_s >= progress.clients_until_s
            and sent_bytes < _HOLD_BYTES_MAX
        )

    def end_holds(self, *, is_urgent: bool) -> None:
        """Resume sending to a trailing voter if its entries have been held for long enough, or if that is urgent."""
        for peer, progress in self.progress.items():
            if self._now_s >= progress.hold_until_s or (is_urgent and progress.is_held):
                self._resume(peer, progress)

    def on_relayed_request(self, peer: str, now_s: float) -> bool:
        """Record that a peer has clients. Return whether it may be waiting for delayed entries or a commit index."""
        progress = self.progress.get(peer)
        if progress is None:
            return False
        had_clients, progress.clients_until_s = now_s < progress.clients_until_s, now_s + _CLIENT_IDLE_S
        if progress.is_held:
            self._resume(peer, progress)
        return not had_clients

    @property
    def has_unsent_entries(self) -> bool:
        """Whether the log has entries that can be sent to a voter now. Paused voters do not count."""
        last_index = self._journal.last_index
        for progress in self.progress.values():
            if progress.next_index <= last_index and not progress.is_paused and progress.is_voter:
                return True
        return False

    def replicate_to_non_voters(self) -> None:
        """Send each non-voting member the log entries that it lacks, up to the last entry that the leader has synced.

        Unsynced entries are withheld. If the leader is the only voter, it could lose those entries in a crash, and a
        non-voter would then have entries that the leader does not.
        """
        journal = self._journal
        for peer, progress in self.progress.items():
            while not (progress.is_voter or progress.is_paused) and progress.next_index <= journal.durable_index:
                first = progress.next_index
                count = count_batch_entries(journal, first, journal.durable_index + 1 - first)
                self.send_entries(peer, first - 1, journal.term_at(first - 1), count)

    def send_heartbeats(self, now_s: float) -> None:
        """Send an empty append to each peer that needs one.

        A peer needs one after a heartbeat interval without messages, shortly after the commit index has advanced, and
        when a linearizable read is waiting for the peers to confirm this node's leadership (a new ``read_round``).
        """
        commit_index = self._syncobj.commit_index
        for peer, progress in self.progress.items():
            if commit_index > progress.commit_sent:
                delay_ms = limits.COMMIT_NOTIFY_MS if now_s < progress.clients_until_s else limits.FOLLOWER_DELAY_MS
                progress.commit_due_s = min(progress.commit_due_s, now_s + delay_ms / 1000)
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
        progress.commit_due_s = math.inf
        progress.sent_round = self.read_round
        self._send(
            peer,
            Append(
                self.term,
                progress.sequence,
                self.read_round,
                self._wall_ms,
                prev_index,
                prev_term,
                progress.commit_sent,
                entries,
            ),
        )

    def next_deadline_s(self) -> float:
        """Return the earliest time at which a peer is due a heartbeat, a new commit index or its held entries.

        The times are computed exactly as in ``send_heartbeats``, so that a tick at the returned time has work to do.
        """
        due_s = math.inf
        for progress in self.progress.values():
            due_s = min(due_s, progress.last_sent_s + self._heartbeat_s, progress.commit_due_s, progress.hold_until_s)
        return due_s

    def set_members(self, peers: list[str], non_voters: list[str], replaced: Collection[str], now_s: float) -> None:
        """Update the replication progress of each peer for a new membership list.

        ``peers`` are the other voters, and PySyncObj must already have them. Members keep their progress, and a
        non-voter that is now in ``peers`` is promoted. Progress starts from scratch for new members, for voters that
        became non-voters, and for the members in ``replaced``, which have a new data directory.
        """
        retained = {peer: progress for peer, progress in self.progress.items() if peer not in replaced}
        self.progress = {peer: retained.get(peer) or PeerProgress(self._journal.last_index, now_s) for peer in peers}
        for peer in non_voters:
            previous = retained.get(peer)
            self.progress[peer] = previous if previous and not previous.is_voter else self._new_non_voter(now_s)
        for peer in peers:
            progress = self.progress[peer]
            if not progress.is_voter:
                self._promote(peer, progress)
            progress.is_trailing = False
        self.end_holds(is_urgent=True)  # A membership list takes effect when it is received, so it is not delayed.

    def _promote(self, peer: str, progress: PeerProgress) -> None:
        """Turn a non-voter into a voter, and tell the PySyncObj library how much of the log the peer already has.

        The library assumes that a new voter has acknowledged nothing, and that sending continues at the end of the log.
        Both values are corrected here.
        """
        progress.is_voter, progress.reported_index = True, 0
        self._report_match_index(peer, progress)
        self._syncobj.feed_next_index(peer, progress.next_index, progress.last_response_s)
        if progress.is_paused:
            self._syncobj.pause(peer)

    # ---- responses ---------------------------------------------------------------------------------

    def handle_response(self, peer: str, response: Ack | Reject | SnapshotAck, now_s: float) -> bool:
        """Process a peer's response to an append or a snapshot part. Return whether there may be entries to commit or
        send.

        The result is always True after a rejection or a snapshot response. A rejection can move the peer's next index
        back, and a finished snapshot transfer lets replication resume, so either can leave entries to send.
        """
        if isinstance(response, Ack):
            return self._handle_ack(peer, response, now_s)
        if isinstance(response, Reject):
            self._handle_reject(peer, response, now_s)
        else:
            self._handle_snapshot_ack(peer, response, now_s)
        return True

    def _handle_ack(self, peer: str, ack: Ack, now_s: float) -> bool:
        """Process an acknowledgement, and return whether there are now entries to commit or send.

        The peer's match index advances. If flow control had paused the peer, sending resumes once its unacknowledged
        data is below half of the limits.
        """
        progress = self._record_response(peer, ack, now_s)
        if ack.matched_index > self._journal.last_index:
            raise InternalError(
                f"{peer} acknowledged entry {ack.matched_index} in term {self.term}, but the leader's log ends at "
                f"entry {self._journal.last_index}"
            )
        if ack.matched_index > progress.match_index:
            progress.match_index = ack.matched_index
            progress.match_sequence = progress.sequence  # Used to tell an outdated rejection from data loss.
            # The log is retained for a peer that has just installed a snapshot, as long as the peer makes progress.
            if progress.catch_up_progress_s is not None or self._needs_snapshot(progress):
                progress.catch_up_progress_s, progress.snapshot_report = now_s, None
            progress.acknowledge(ack.matched_index)
            progress.next_index = max(progress.next_index, ack.matched_index + 1)
            progress.is_trailing = self._is_trailing(progress)
        progress.update_caught_up(self._journal.last_index, now_s)
        has_work = self._report_match_index(peer, progress)
        if not progress.is_paused or (progress.is_held and progress.is_trailing):
            return has_work
        if progress.is_full(divisor=2) or self._needs_snapshot(progress):
            return has_work
        self._resume(peer, progress)
        return True

    def _is_trailing(self, peer: PeerProgress) -> bool:
        """Return whether ``peer`` is one of three voters, and the other follower has stored at least as much.

        In a larger cluster, trailing voters would slow down a failover, because each would campaign in vain.
        """
        others = [progress for progress in self.progress.values() if progress.is_voter and progress is not peer]
        return peer.is_voter and len(others) == 1 and others[0].match_index >= peer.match_index

    def _handle_reject(self, peer: str, reject: Reject, now_s: float) -> None:
        """Resume replication after the last entry that the peer has matched.

        A peer that has lost acknowledged entries is instead sent ``Lost``, which stops that node. Any rejection shows
        that the peer is reachable, so it counts toward the leader's quorum check.
        """
        progress = self._record_response(peer, reject, now_s)
        if progress.is_voter:
            self._syncobj.feed_keepalive(peer, now_s)
        # The rejected append was sent before the next index was last moved back, so the rejection is stale.
        if reject.sequence <= progress.reset_sequence:
            return
        # The peer no longer has an entry that it acknowledged before this append was sent, so it has lost data.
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
        """Set the next index that PySyncObj sends to a voter. The library does not track non-voters."""
        if progress.is_voter:
            self._syncobj.feed_next_index(peer, progress.next_index, now_s)

    def on_compacted(self) -> None:
        """Pause the peers whose next entries were compacted, because they now need a snapshot."""
        for peer, progress in self.progress.items():
            if self._needs_snapshot(progress):
                self._pause(peer, progress)

    def on_synced(self) -> bool:
        """Resume the work that was waiting for the leader's own log to be synced to disk.

        The Raft library (PySyncObj) assumes that the leader has stored all of its own entries. A peer's acknowledgement
        of entries that the leader had not synced was therefore withheld from the library, and is passed on now.

        Return whether entries may now be ready to commit, or to send to non-voters.
        """
        # Non-voters are sent only synced entries, so they are waiting for the sync too.
        waiting_peers = [
            (peer, progress)
            for peer, progress in self.progress.items()
            if not progress.is_voter or progress.match_index > progress.reported_index
        ]
        for peer, progress in waiting_peers:
            self._report_match_index(peer, progress)
        return bool(waiting_peers)

    def _record_response(self, peer: str, response: Ack | Reject, now_s: float) -> PeerProgress:
        """Record that a peer has responded, and return its replication state.

        The response echoes a round number that confirms this node's leadership for linearizable reads. A peer that was
        silent for too long stops counting as caught up.
        """
        progress = self.progress[peer]
        if now_s > progress.last_response_s + CAUGHT_UP_LAG_S:
            progress.caught_up_s = None
        progress.last_response_s = now_s
        progress.acked_round = max(progress.acked_round, response.round)
        return progress

    def _report_match_index(self, peer: str, progress: PeerProgress) -> bool:
        """Tell the Raft library (PySyncObj) how much of the log a voter has stored, so that it can commit entries.

        The library assumes that the leader has stored all of its own entries. The reported index is therefore capped at
        the last entry that the leader has synced. The library does not track non-voters, so nothing is reported for
        them.

        Return whether there are now entries to commit or, for a non-voter, entries to send.
        """
        syncobj = self._syncobj
        if not progress.is_voter:
            return progress.next_index <= self._journal.durable_index
        durable_index = min(progress.match_index, self._journal.durable_index)
        # There is nothing new to report, but PySyncObj's quorum check must still see that the peer responded.
        if durable_index <= progress.reported_index:
            syncobj.feed_keepalive(peer, progress.last_response_s)
            return False
        progress.reported_index = durable_index
        syncobj.feed_ack(peer, durable_index, progress.last_response_s)
        # The library has just reset the peer's next index to follow the acknowledged entry. Restore it, so that the
        # entries in flight are not sent twice.
        if progress.next_index != durable_index + 1:
            syncobj.feed_next_index(peer, progress.next_index, progress.last_response_s)
        return durable_index > syncobj.commit_index

    def _pause(self, peer: str, progress: PeerProgress) -> None:
        """Stop sending log entries to a peer until ``_resume`` is called. Heartbeats continue."""
        progress.is_paused, progress.hold_until_s = True, math.inf
        if progress.is_voter:
            self._syncobj.pause(peer)

    def _resume(self, peer: str, progress: PeerProgress) -> None:
        progress.is_paused, progress.hold_until_s = False, math.inf
        if progress.is_voter:
            self._syncobj.resume(peer)

    # ---- snapshots ---------------------------------------------------------------------------------

    def _needs_snapshot(self, progress: PeerProgress) -> bool:
        return progress.next_index <= self._journal.base_index

    @property
    def wants_snapshot(self) -> bool:
        """Whether a new snapshot must be created, because a responding peer needs entries that were compacted.

        The existing snapshot, if any, is sufficient as long as the log still has all entries that follow it.
        """
        return not self._is_usable(self._snapshots.source) and bool(self.list_snapshot_receivers())

    def list_snapshot_receivers(self) -> list[str]:
        """Return the responding peers that need a snapshot, and are not receiving one from a former leader."""
        return [
            peer
            for peer, progress in self.progress.items()
            if self._needs_snapshot(progress) and self._is_active(progress) and not self._find_report(progress)
        ]

    def _is_usable(self, source: SnapshotSource | None) -> bool:
        """Return whether the log still has all entries that follow the snapshot."""
        return source is not None and source.id.index >= self._journal.base_index

    def _find_report(self, progress: PeerProgress) -> SnapshotAck | None:
        """Return the peer's report of a former leader's snapshot, if this node can send the entries after it.

        The peer repeats the report with each rejection, so a report expires when responses arrive without one.
        """
        report = progress.snapshot_report
        if report is None or report.index < self._journal.base_index or not self._can_resume(progress):
            return None
        is_current = progress.last_response_s - progress.snapshot_report_s < _ACTIVE_HEARTBEATS * self._heartbeat_s
        return report if is_current else None

    def _is_active(self, progress: PeerProgress) -> bool:
        """Return whether the peer has responded recently. No snapshot is created for a peer that has not."""
        return self._now_s - progress.last_response_s < _ACTIVE_HEARTBEATS * self._heartbeat_s

    def _can_resume(self, progress: PeerProgress) -> bool:
        """Return whether the peer has responded within ``SNAPSHOT_KEEP_MS``.

        Until that time has passed, the leader keeps the log after the peer's snapshot, so that a briefly
        unreachable peer does not have to start again.
        """
        return self._now_s - progress.last_response_s < limits.SNAPSHOT_KEEP_MS / 1000

    def get_compaction_limit(self, now_s: float) -> int | None:
        """Return the highest index up to which the log may be compacted, or None if there is no limit.

        A peer that is receiving a snapshot will need the log entries that follow the snapshot. A peer that has just
        installed a snapshot is still fetching those entries. Compacting them would force the peer to start again with
        another snapshot. A peer that has made no progress for ``SNAPSHOT_HOLD_MS`` no longer limits compaction.

        The entries that are being held for a trailing voter are kept too.
        """
        indexes = [progress.next_index - 1 for progress in self.progress.values() if progress.is_held]
        for peer, progress in self.progress.items():
            if (sender := self._snapshots.senders.get(peer)) is not None:
                last_progress_s, index = sender.last_progress_s, sender.source.id.index
            elif (report := self._find_report(progress)) is not None:
                last_progress_s, index = progress.snapshot_report_s, report.index
            elif progress.catch_up_progress_s is not None and self._can_resume(progress):
                last_progress_s, index = progress.catch_up_progress_s, progress.match_index
            else:
                continue
            if now_s - last_progress_s < limits.SNAPSHOT_HOLD_MS / 1000:
                indexes.append(index)
        return min(indexes, default=None)

    def send_snapshots(self, now_s: float) -> None:
        """Start, continue or abandon each peer's snapshot transfer, and send the parts that are due. Raises OSError."""
        source, senders = self._snapshots.source, self._snapshots.senders
        if source is None:
            return
        for peer, sender in list(senders.items()):
            progress = self.progress.get(peer)
            # A transfer from an earlier term continues until an acknowledgement shows that it is unnecessary.
            if progress is None or (progress.match_index and not self._needs_snapshot(progress)):
                del senders[peer]
            else:
                sender.last_response_s = max(sender.last_response_s, progress.last_response_s)
        if self._is_usable(source):
            for peer in self.list_snapshot_receivers():
                if peer not in senders:
                    senders[peer] = SnapshotSender(source, self._journal.membership.at(source.id.index), now_s)
        self._snapshots.send_parts(self.term, self._wall_ms, now_s, is_leader=True)

    def _handle_snapshot_ack(self, peer: str, response: SnapshotAck, now_s: float) -> None:
        """Record a peer's response or report, and resume log replication if the peer has the whole snapshot."""
        progress = self.progress[peer]
        progress.last_response_s = now_s
        # The peer now has everything up to the snapshot's index, which is equivalent to acknowledging those entries.
        if response.done:
            ack = Ack(self.term, sequence=0, round=0, wall_ms=response.wall_ms, matched_index=response.index)
            self._handle_ack(peer, ack, now_s)
            # Sending entries was paused because the peer needed a snapshot.
            if not self._needs_snapshot(progress) and progress.is_paused:
                self._report_next_index(peer, progress, now_s)
                self._resume(peer, progress)
            return
        if progress.is_voter:
            self._syncobj.feed_keepalive(peer, now_s)  # The response counts toward PySyncObj's quorum check.
        if not response.digest:
            progress.snapshot_report, progress.snapshot_report_s = response, now_s

    def find_most_up_to_date(self, among: Collection[str] | None = None) -> str:
        """Return the voter with the highest match index, optionally ``among`` the given ones. The latest response
        breaks a tie.
        """
        return max(
            among or [peer for peer, progress in self.progress.items() if progress.is_voter],
            key=lambda peer: (self.progress[peer].match_index, self.progress[peer].last_response_s, peer),
        )

    # ---- peer health ---------------------------------------------------------------------------------

    def is_unavailable(self, peer: str) -> bool:
        """Return whether the peer has been silent for so long that it has probably failed."""
        return peer in self.progress and self._now_s - self.progress[peer].last_response_s >= self._ready_s

    def has_active_quorum(self, voters: Collection[str]) -> bool:
        """Return whether a majority of ``voters``, which must include this node, is currently responding.

        A peer counts if it has responded within the last few heartbeat intervals, and has acknowledged at least one
        entry (its ``match_index`` is not 0). This node always counts.
        """
        since_s = self._now_s - _QUORUM_HEARTBEATS * self._heartbeat_s
        others = [self.progress[id] for id in voters if id in self.progress]
        responsive = [progress for progress in others if progress.match_index and progress.last_response_s >= since_s]
        return len(responsive) + 1 > len(voters) // 2

    def is_caught_up(self, peer: str) -> bool:
        """Return whether a peer is responding and is keeping up with the log."""
        progress = self.progress.get(peer)
        return progress is not None and self._is_active(progress) and peer not in self.missing_bytes()

    def is_ready_to_vote(self, peer: str) -> bool:
        """Return whether a non-voter has stayed caught up for long enough to be promoted."""
        progress = self.progress.get(peer)
        return (
            progress is not None
            and progress.caught_up_s is not None
            and self._is_active(progress)
            and self._now_s - progress.caught_up_s >= self._ready_s
        )

    def catch_up_targets(self) -> dict[str, int]:
        """Return the log index that each lagging peer must reach to count as caught up."""
        return {peer: progress.target_index for peer, progress in self.progress.items() if progress.caught_up_s is None}

    def missing_bytes(self) -> dict[str, int | None]:
        """Return how many bytes of snapshot and log each lagging peer still needs, by peer.

        A peer is lagging if it needs a snapshot, or if it is not keeping up with the log (``caught_up_s`` is then
        None). The value is None if the peer's snapshot transfer has not started, so that its size is unknown.

        Peers that have stopped responding are omitted. The timeout for that is generous, because a slow link can delay
        the responses of a peer that is still receiving data.
        """
        return {
            peer: self._missing_bytes(peer, progress)
            for peer, progress in self.progress.items()
            if (progress.caught_up_s is None or self._needs_snapshot(progress))
            and self._now_s - progress.last_response_s < _PROGRESS_REPORT_TIMEOUT_S
        }

    def _missing_bytes(self, peer: str, progress: PeerProgress) -> int | None:
        """Return how many bytes of snapshot and log the peer needs, or None if its transfer has not started."""
        if not self._needs_snapshot(progress):
            return self._journal.bytes_after(progress.match_index)
        if (sender := self._snapshots.senders.get(peer)) is not None:
            return sender.missing_bytes + self._journal.bytes_after(sender.source.id.index)
        if (report := self._find_report(progress)) is not None:
            return report.size - report.offset + self._journal.bytes_after(report.index)
        return None

    # ---- reads -------------------------------------------------------------------------------------

    def confirmed_round(self) -> int:
        """Return the latest heartbeat round that a majority of the voters, including this node, has responded to.

        Each linearizable read starts a numbered round, and may be served once that round is confirmed. ``rounds`` omits
        the leader, so only ``quorum - 1`` of its items are needed. A single voter confirms every round itself.
        """
        rounds = sorted(
            (progress.acked_round for progress in self.progress.values() if progress.is_voter), reverse=True
        )
        quorum = (len(rounds) + 1) // 2 + 1
        return rounds[quorum - 2] if quorum >= 2 else self.read_round
