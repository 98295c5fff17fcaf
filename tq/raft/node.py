"""A member of the group. It keeps SyncObj honest, and stands between it and the
wire, the journal, the clock and the broker.

Everything runs on the thread that decides. What other members sent goes into ``receive``; ``turn`` is one pass: take
what a sync brought, tick, sync, tick again, until nothing is left that can be done now. With an inline sync one turn
carries a proposal from the queue to committed; with a thread it returns while the sync runs, and ``wake`` is called
when the next turn has something to take. What goes to other members comes out through ``send``: a leader's entries
before its own sync begins, so that all disks work at once; whoever carries the bytes should hand them to the kernel at
once.

Whoever drives the node hands out ``committed`` before it looks at the role: a leader has then been given
everything that was ever committed. A node that has failed once stays failed: each call raises again,
nothing more is committed or handed out.

Rules
- **Terms.** Each message has its sender's. A lower one is dropped, and answered with ours; a higher one makes SyncObj
  follow in it, but never a prevote, nor a vote request that stickiness refuses (elections.py, candidacy.py).
- **Durable before visible.** Votes, vote requests and acknowledgements wait for the sync of what they say, and are
  dropped if the term moves on meanwhile.
- SyncObj counts the leader's own entry at once. In a larger group no acknowledgement above our own synced index
  reaches it (leading.py). **A group of one ticks only when all it has is synced**: term and vote, and each entry.
- A follower's append is ours (following.py); SyncObj hears a bare heartbeat, with a commit index that was verified.
- Entries are handed out up to min(commit, durable here), in every role.
- **LEADER is told once the first entry of its term is committed.** Until then the commit index may lag behind what
  earlier leaders answered, and reads would be stale. So who hears LEADER has been handed all that was ever committed.
- An entry begins with the byte 1, so SyncObj looks no further into it.
- A proposal is handed to SyncObj just before a tick, and that tick appends it or it is lost.
- **From one voter to three** the list is synced before anybody is sent it, or two nodes could lead one term: the old
  one, which has forgotten it, and one of the others.
- What SyncObj does that must not happen is an InternalError, and the node stops.

A group of one needs no timer: it campaigns with the first tick.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from typing import assert_never

import attrs

from tq import limits
from tq.errors import InternalError, InvalidRequest, NotLeader, StorageFailed, TqError
from tq.raft import messages as m
from tq.raft.candidate import Candidate
from tq.raft.commit_queue import CommitQueue
from tq.raft.elections import ElectionState
from tq.raft.follower import Follower
from tq.raft.leader import Leader
from tq.raft.leadership_transfer import LeadershipTransfer
from tq.raft.log import voter_lists
from tq.raft.log.journal import Journal, SyncJob
from tq.raft.log.recovery import open_journal
from tq.raft.log.sync import SyncStrategy
from tq.raft.log.voter_lists import MemberState
from tq.raft.membership.changes import Membership
from tq.raft.proposals import ProposalQueue
from tq.raft.pysyncobj_adapter import NO_OP, Role, SyncObjAdapter
from tq.raft.read_index import ReadIndexQueue
from tq.raft.snapshot_receiver import SnapshotReceiver
from tq.raft.snapshots import IncomingSnapshot, SnapshotSource, complete_path, find_pending_id
from tq.system import Clock, Disk, Random

Send = Callable[[str, bytes], None]

_FOLLOWER_TICK_ENTRIES = 256


@attrs.frozen
class RoleChange:
    role: Role
    term: int
    leader_id: str | None


@attrs.frozen
class NodeStatistics:
    """Since the node started, or of now. Percentiles are of the last SYNC_SAMPLES syncs."""

    role: Role
    term: int
    leader_id: str | None
    last_index: int
    durable_index: int
    commit_index: int
    base_index: int
    journal_bytes: int
    journal_segments: int
    journal_tail_bytes: int
    sync_mode: str
    syncs: int
    sync_last_ms: float
    sync_p50_ms: float
    sync_p99_ms: float
    terms_begun: int
    election_is_short: bool  # the election time-out is less than ten times the p99 of a sync


class Node:
    """
    Args:
        peers: ids of the other members. They count until the log has a list of voters.
        joins: this node is to be added to a group that is there: without a list in its log it does not vote.
        founders: data directories of the members, until the log has a list of them; see voting.py.
        applied_index: the store's checkpointed index; ``committed`` begins behind it.
        election_ms: bounds of the time without a leader after which a member campaigns.
        keep_bytes: of compacted log that a group keeps for members that are behind.
        ready_ms: for so long a new member keeps up before it votes, and one that is silent counts as there.

    Raises:
        DataDamaged, StorageFailed: see ``recovery.open_journal``.
        Unsupported: more voters than RAFT_VOTERS_MAX.

    Attributes:
        role, term, leader_id: LEADER once this node leads and knows all that was committed before.
        journal, voting, elections, committed, incoming, reads: its parts, to look at and to take from.
        strangers: answers dropped because their sender is no voter, and messages to a group of one.
        send: called with (member, message) within ``turn``. Set by whoever carries messages, or left None.
        run_now: lets ``turn`` and what belongs to it run at once, on the thread that decides; for a caller that has
            just called ``receive``. Set by whoever drives the node, or left None.
    """

    def __init__(
        self, *, node_id: str, peers: list[str], disk: Disk, clock: Clock, random: Random, sync: SyncStrategy,
        applied_index: int, election_ms: tuple[int, int], heartbeat_ms: int,
        segment_bytes: int = limits.JOURNAL_SEGMENT_BYTES, tail_bytes_max: int = limits.JOURNAL_TAIL_BYTES_MAX,
        keep_bytes: int = limits.RAFT_KEEP_BYTES, part_bytes: int = limits.SNAPSHOT_PART_BYTES,
        ready_ms: int = limits.FOLLOWER_READY_MS, is_joiner: bool = False, founders: Mapping[str, bytes] | None = None,
    ) -> None:  # fmt: skip
        if not 0 < heartbeat_ms < election_ms[0] <= election_ms[1]:
            raise InternalError(
                f"the heartbeat interval ({heartbeat_ms} ms) must be positive and below the election timeout range "
                f"{election_ms} ms"
            )
        pending = find_pending_id(disk)  # its bytes were compared by who gave them to the store
        if pending is not None and applied_index < pending.index:
            raise InternalError(
                f"the store has applied only entry {applied_index}: install the snapshot {complete_path(pending)} first"
            )
        self.node_id = node_id
        self.journal: Journal = open_journal(
            disk, random, applied_index=applied_index, segment_bytes=segment_bytes, tail_bytes_max=tail_bytes_max,
            snapshot=None if pending is None else (pending.index, pending.term),
        )  # fmt: skip
        try:
            self.membership = Membership(
                node_id, () if is_joiner else tuple(sorted({node_id, *peers})), self.journal, founders
            )
        except TqError:
            self.journal.close()
            raise
        self.incoming_snapshot = IncomingSnapshot(disk, pending)
        self.commit_queue = CommitQueue(self.journal, self.incoming_snapshot, applied_index, self._check_healthy)
        self._clock = clock
        self._now_s = now_s = clock.monotonic_s()
        self._wall_ms = 0
        self._sync = sync
        self._sync_job: SyncJob | None = None
        self._in_turn = False
        self._closed = False
        self._keep_bytes = self._keep_bytes_max = keep_bytes
        self._election_ms = election_ms
        self._heartbeat_s = heartbeat_ms / 1000
        self._syncobj = SyncObjAdapter(
            node_id, self.membership.peers, self.journal, applied_index=self.journal.commit_index, now_s=now_s,
            fallback_s=election_ms[1] / 1000, on_append=self._on_append,
        )  # fmt: skip
        self._syncobj_role = Role.FOLLOWER
        self.elections = ElectionState(len(self.membership.voters), random, election_ms, now_s)
        self._candidate = Candidate(
            node_id, self.journal, self.membership, self.elections, core=self._syncobj,
            known_leader=self._known_leader, send=self._send,
        )  # fmt: skip
        self._follower = Follower(self.journal, self._heartbeat_s / 2)
        self._leader = Leader(
            self._syncobj, self.journal, self._send, heartbeat_s=self._heartbeat_s, part_bytes=part_bytes, ready_ms=ready_ms
        )  # fmt: skip
        self._proposals = ProposalQueue(self.journal)
        self.reads = ReadIndexQueue()
        self._transfer = LeadershipTransfer(election_ms[1] / 1000)
        self._snapshot_receiver = SnapshotReceiver(self.journal, self.incoming_snapshot)
        self._outbox: list[tuple[str, m.Message]] = []
        self._is_tick_requested = False
        self._first_expansion_index = (
            0  # of the list that ended a group of one voter: it is synced before anybody is sent it
        )
        self._pending_removal: tuple[str, int] | None = None  # who is being removed, and the entry that says so
        self._quorum_check_due_s = 0.0  # when SyncObj must look at the time again, while it leads
        self._last_tick_commit_index = 0  # SyncObj's commit index when a follower let it tick
        self._role_changes: list[RoleChange] = []
        self._peer_clocks_ms: dict[str, int] = {}  # wall clocks of members, as last heard, less our monotonic clock
        self.role = Role.FOLLOWER
        self.term = self._syncobj.term
        self.leader_id: str | None = None
        self.ignored_messages = 0
        self.send: Send | None = None
        self.run_now: Callable[[], None] | None = None
        if pending is not None:
            self.commit_queue.on_snapshot_installed()

    # ---- what it knows ----------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        return self.role is Role.LEADER

    @property
    def leader_term(self) -> int:
        """The term that this node leads by Raft's rules, ready or not; 0 if none."""
        return self._syncobj.term if self._syncobj.role is Role.LEADER else 0

    @property
    def last_index(self) -> int:
        return self.journal.last_index

    @property
    def leader_commit(self) -> int | None:
        """The highest commit index that the leader has named, however far this node is; None: it
        is us, or none has been heard lately."""
        if self._known_leader() is None or not self.elections.has_live_leader(self._now_s):
            return None
        return self._follower.leader_commit

    @property
    def catch_up_index(self) -> int | None:
        """What a follower must have applied to have all that was committed when it heard its leader first, or again
        after a silence. None: as for ``told_index``, or too little is here to know it."""
        return None if self.leader_commit is None else self._follower.get_catch_up_index(self.commit_queue.commit_index)

    def missing_bytes(self) -> dict[str, int | None]:
        """Of a leader: see ``Leading.missing_bytes``."""
        return self._leader.missing_bytes()

    def is_unavailable(self, member: str) -> bool:
        """Of a leader: see ``Leading.is_away``."""
        return self._leader.is_unavailable(member)

    @property
    def clock_offsets_ms(self) -> dict[str, int]:
        """The wall clocks of the other voters less ours as it is now. A jump of ours does not
        look like one of a member that is silent."""
        ours_ms = self._clock.wall_ms() - self._clock.monotonic_ms()
        return {
            peer: self._peer_clocks_ms[peer] - ours_ms for peer in self.membership.peers if peer in self._peer_clocks_ms
        }

    def check_incarnation(self, peer: str, incarnation: bytes, index: int) -> str | None:
        """Why ``peer`` is not heard with that data directory, which entry ``index`` admitted, as it says; or None."""
        return self.membership.check_incarnation(peer, incarnation, index, self.commit_queue.commit_index)

    def is_peer_removed(self, peer: str, index: int) -> bool:
        """Whether ``peer``, which entry ``index`` admitted, was removed for good."""
        return self.membership.is_peer_removed(peer, index, self.commit_queue.commit_index)

    def statistics(self) -> NodeStatistics:
        journal, sync = self.journal.statistics(), self._sync.statistics()
        return NodeStatistics(
            self.role, self.term, self.leader_id, self.journal.last_index, self.journal.durable_index, self.commit_queue.commit_index,
            self.journal.base_index, journal.bytes, journal.segments, journal.tail_bytes,
            sync.mode, sync.syncs, sync.last_ms, sync.p50_ms, sync.p99_ms, self.elections.started_count,
            self._election_ms[0] < 10 * sync.p99_ms,
        )  # fmt: skip

    # ---- what a leader is asked -------------------------------------------------------------------

    def propose(self, data: bytes) -> tuple[int, int]:
        """Have the next turn append an entry. Returns the (term, index) it has if it is committed.

        Raises:
            NotLeader: nothing was taken.
            Backpressure: too much is proposed and not yet committed, or leadership is handed over; nothing was taken.
            InvalidRequest: ``data`` is empty or above ENTRY_BYTES_MAX.
        """
        self._check_accepts_proposals()
        return self._proposals.add(self.term, data, NO_OP)

    def change_voters(self, voters: list[str], incarnation: bytes | None = None) -> tuple[int, int]:
        """Have the log hold another list of voters: one more or one less than now. In force from the next tick on.
        Returns the (term, index) it will have if it is committed.

        Raises:
            NotLeader: nothing was taken.
            Backpressure: the change before is not committed, or leadership is handed over; nothing was taken.
            InvalidRequest: more than one voter differs, or too many, or this node is to go (hand over first).
        """
        self._check_accepts_proposals()
        waits = self._proposals.has_membership
        payload = self.membership.encode_voter_change(
            voters, self.commit_queue.commit_index, has_queued_change=waits, incarnation=incarnation
        )
        return self._proposals.add_membership(self.term, payload)

    def replace_voter(self, name: str, incarnation: bytes) -> tuple[int, int]:
        """Have the data directory ``incarnation`` take the place of the one that ``name`` has; see voting.py. The vote
        follows by itself. Returns the (term, index) of the entry that admits it, if it is committed.

        Raises NotLeader, Backpressure, InvalidRequest, as ``change_voters``.
        """
        return self._propose_change(self.membership.encode_replacement, name, incarnation)

    def add_member(
        self, name: str, incarnation: bytes, addresses: tuple[str, ...] = (), others: Mapping[str, tuple[str, ...]] | None = None,
    ) -> tuple[int, int]:  # fmt: skip
        """Have ``name`` follow, and vote when it has kept up and the number of voters stays odd (growing.py). others:
        where the other members listen. Returns the (term, index) of the entry that admits it, if it is committed.

        Raises NotLeader, Backpressure, InvalidRequest, as ``change_voters``.
        """
        return self._propose_change(self.membership.encode_addition, name, incarnation, addresses, others or {})

    def remove_member(self, name: str) -> tuple[int, int]:
        """Have ``name`` go, after its successor votes; as ``add_member``. This node hands over before."""
        return self._propose_change(self.membership.encode_removal, name)

    def update_addresses(self, addresses: Mapping[str, tuple[str, ...]]) -> tuple[int, int]:
        """Have the log say where they listen. That touches neither votes nor directories; as ``add_member``."""
        return self._propose_change(self.membership.encode_address_change, addresses)

    def cancel_removal(self, name: str) -> tuple[int, int]:
        """Have ``name`` stay, which is to go; as ``add_member``."""
        return self._propose_change(self.membership.encode_removal_cancellation, name)

    def _propose_change(self, make: Callable[..., bytes], *arguments: object) -> tuple[int, int]:
        self._check_accepts_proposals()
        payload = make(*arguments, self.commit_queue.commit_index, has_queued_change=self._proposals.has_membership)
        return self._proposals.add_membership(self.term, payload)

    @property
    def has_pending_membership(self) -> bool:
        """Whether a list of members is proposed that the log does not have yet: who belongs is about to change."""
        return self._proposals.has_membership

    def transfer_leadership(self, target: str | None = None, among: Collection[str] | None = None) -> str:
        """Hand leadership over to ``target``, or to the member that has most (``among`` these, if they are given and
        not none). Proposals pause until that is done, or until the longest election time-out has passed. Role changes
        tell how it ended. Returns who is to lead.

        Raises:
            NotLeader: nothing was done.
            InvalidRequest: ``target`` is no other member.
        """
        self._check_is_leader("Send the transfer request to the leader")
        peers = self.membership.peers
        if not peers or not self._leader.progress or (target is not None and target not in peers):
            raise InvalidRequest.of(
                "target", target, f"it must be one of the other voters ({', '.join(peers) or 'there are none'})"
            )
        target = target or self._leader.find_most_up_to_date(among)
        self._transfer.begin(target, self._clock.monotonic_s())
        self._is_tick_requested = True
        return target

    @property
    def transfer_target(self) -> str | None:
        """Who is to lead next, while that is under way; ``propose`` refuses then."""
        return self._transfer.target

    def start_read(self) -> int:
        """Begin a linearizable read. Returns its ticket; ``reads.take`` tells at which index it may be answered.

        Raises NotLeader.
        """
        self._check_is_leader("Send the request to the leader")
        self._leader.read_round += 1
        self._is_tick_requested = True
        return self.reads.add(self.commit_queue.commit_index, self._leader.read_round, self._leader.confirmed_round())

    def _check_accepts_proposals(self) -> None:
        self._check_is_leader("The request had no effect")
        self._transfer.check_inactive()

    def _check_is_leader(self, advice: str) -> None:
        self._check_healthy()
        if self.role is not Role.LEADER:
            raise NotLeader(f"this node is not the leader. {advice}", leader=self.leader_id)

    # ---- what other members say -------------------------------------------------------------------

    @property
    def needs_turn(self) -> bool:
        """Whether ``turn`` has something to do, for who has just called ``receive``."""
        return (
            not self.is_idle_leader
            or self.journal.needs_sync
            or self.commit_queue.commit_index > self.commit_queue.delivered_index
        )

    @property
    def is_idle_leader(self) -> bool:
        """Leading, with nothing to do or to tell but by time: so it is after an
        acknowledgement of what a majority had."""
        return (
            self._syncobj.role is Role.LEADER
            and not (self._needs_tick or self._outbox or self._role_changes or self.reads.has_results or self._transfer.target)
        )  # fmt: skip

    def receive(self, peer: str, data: bytes, incarnation: bytes | None = None) -> None:
        """What ``peer``, who has been authenticated, sent; ``incarnation`` of its data directory, if those are known.
        Answers count from voters alone; an append or a vote request may come from one that our log does not know yet.
        ``turn`` must follow if it ``needs_turn``.

        Raises:
            ProtocolError: the bytes are no message of ours; nothing was done. Close the connection.
            DataDamaged: this node has lost what it had acknowledged.
            StorageFailed, InternalError: as for ``turn``.
        """
        self._check_healthy()
        if self._is_only_member:
            self.ignored_messages += 1
            return
        message = m.decode(data)
        if not self._should_process(peer, message, incarnation):
            self.ignored_messages += 1
            return
        self._in_turn = True
        self._now_s, self._wall_ms = self._clock.monotonic_s(), self._clock.wall_ms()
        try:
            if self._process_term(peer, message):
                self._dispatch(peer, message)
            self._refresh_state()
        except OSError as error:
            raise StorageFailed(f"cannot store the incoming snapshot: {error.strerror or error}") from error
        self._in_turn = False

    def _should_process(self, peer: str, message: m.Message, incarnation: bytes | None) -> bool:
        match message:
            case m.Ack() | m.Reject() | m.SnapshotAck():
                return self.membership.is_counted(peer, incarnation, must_be_voter=False)
            case m.Vote() | m.PreVoteReply():
                return self.membership.is_counted(peer, incarnation)
            case _:
                return not self.membership.is_only_voter  # who votes alone has nobody to follow or to elect

    def on_peer_exit(self, peer: str) -> None:
        """The process of ``peer`` ended: nobody listens at its address, and all connections with it
        are over. A hint, that shortens an election (elections.py); ``turn`` must follow. Do not call
        it for a connection that merely broke."""
        self._check_healthy()
        self._now_s = self._clock.monotonic_s()
        if self._syncobj.role is Role.FOLLOWER and self._known_leader() == peer:
            self._candidate.on_leader_exit(self._now_s)
        self._refresh_state()

    def _process_term(self, peer: str, message: m.Message) -> bool:
        """Compare terms, and follow in a higher one. Returns whether the message counts."""
        core = self._syncobj
        if message.term < core.term:
            match message:
                case m.PreVoteReply(granted=True):
                    return True  # the voter has not heard of our term, and need not: else the highest term never wins
                case m.PreVote() | m.RequestVote() | m.Append() | m.SnapshotPart() | m.TimeoutNow():
                    self._outbox.append((peer, m.Stale(core.term)))
            return False
        if message.term > core.term:
            match message:
                case m.PreVote():
                    return True
                case m.RequestVote(transfer=False) if self._candidate.has_live_leader(self._now_s):
                    return False
            core.advance_term(peer, message.term, self._now_s)
            self.elections.end_election()
            self.elections.forget_leader()
            self._refresh_state()
        return True

    def _dispatch(self, peer: str, message: m.Message) -> None:
        """``message`` is of the present term, or of a kind for which that does not matter."""
        match message:
            case m.Append():
                self._handle_append(peer, message)
            case m.Ack() | m.Reject() | m.SnapshotAck():
                self._handle_response(peer, message)
            case m.SnapshotPart():
                self._handle_snapshot_part(peer, message)
            case m.PreVote() | m.PreVoteReply() | m.RequestVote() | m.Vote() | m.TimeoutNow():
                self._candidate.handle_message(peer, message, self._now_s)
            case m.Lost():
                self._follower.check_lost_entries(peer, message)
            case m.Removed():
                self.membership.handle_removed(message.index)
            case m.Stale():
                pass  # its term was all it had to say
            case _:
                assert_never(message)

    def _on_leader_contact(self, peer: str, message: m.Append | m.SnapshotPart) -> None:
        """``peer`` leads the present term."""
        if self._syncobj.role is Role.LEADER:
            raise InternalError(
                f"election safety violated: both {peer} and this node are leaders of term {message.term}"
            )
        is_anew = not self.elections.has_live_leader(self._now_s)
        self._follower.on_leader_contact(peer, message.term, self._syncobj.commit_index, is_after_silence=is_anew)
        self._peer_clocks_ms[peer] = message.wall_ms - round(self._now_s * 1000)
        self._candidate.is_leader_missing = False
        self.elections.on_leader_contact(self._now_s)

    def _handle_append(self, peer: str, message: m.Append) -> None:
        self._on_leader_contact(peer, message)
        if self._snapshot_receiver.final_part is not None:
            return  # the log is about to begin anew
        answer = self._follower.handle_append(message, self._syncobj.commit_index, self._wall_ms, self._now_s)
        commit_index = min(message.commit_index, self._follower.match_index)
        if isinstance(answer, m.Ack):
            self._snapshot_receiver.abandon()
        self._apply_membership()
        self._syncobj.feed_heartbeat(peer, message.term, commit_index, self._now_s)
        if answer is not None:
            self._outbox.append((peer, answer))

    def _handle_snapshot_part(self, peer: str, message: m.SnapshotPart) -> None:
        self._on_leader_contact(peer, message)
        self._syncobj.feed_heartbeat(
            peer, message.term, self._syncobj.commit_index, self._now_s
        )  # none is taken from it
        answer = self._snapshot_receiver.handle_part(message, self._follower, self._wall_ms)
        if answer is not None:
            self._outbox.append((peer, answer))
        elif self._install_snapshot():
            self._handle_snapshot_part(peer, message)  # to be answered as one that is here

    def _install_snapshot(self) -> bool:
        """If a snapshot is whole and no sync runs: SyncObj anew on a log that begins behind it."""
        if not self._snapshot_receiver.reset_log():
            return False
        self._reload_membership()
        self.elections.set_voters(len(self.membership.voters), self._now_s)
        self._syncobj.recreate(self.membership.peers, self.journal.commit_index, self._now_s)
        self._syncobj_role = Role.FOLLOWER
        self._follower = Follower(self.journal, self._heartbeat_s / 2)
        self.commit_queue.commit_index = self.journal.base_index
        return True

    def _handle_response(self, peer: str, message: m.Ack | m.Reject | m.SnapshotAck) -> None:
        if self._syncobj.role is not Role.LEADER or self._leader.term != message.term:
            return
        self._peer_clocks_ms[peer] = message.wall_ms - round(self._now_s * 1000)
        is_wanted = self._leader.handle_response(peer, message, self._now_s)
        self._is_tick_requested |= (
            is_wanted or self._transfer.target is not None
        )  # who is to lead may have everything now
        self.reads.confirm(self._leader.confirmed_round())

    # ---- a turn -----------------------------------------------------------------------------------

    @property
    def wake(self) -> Callable[[], None] | None:
        """Called, from any thread, when ``turn`` should run. Set by whoever drives the node."""
        return self._sync.wake

    @wake.setter
    def wake(self, wake: Callable[[], None] | None) -> None:
        self._sync.wake = wake

    def wait_ms(self) -> int:
        """Until ``turn`` has something to do by time; 0 if it has now. It may be called sooner."""
        if self._sync_job is None and self.journal.needs_sync:
            return 0
        if not self.can_tick:
            return limits.RAFT_SINGLE_NODE_WAKE_MS  # the end of the sync wakes it
        wait_s = self.next_deadline_s - self._clock.monotonic_s()
        if wait_s >= limits.RAFT_SINGLE_NODE_WAKE_MS / 1000 and not self._needs_tick:
            return limits.RAFT_SINGLE_NODE_WAKE_MS
        return 0 if self._needs_tick or wait_s <= 0 else math.ceil(wait_s * 1000)

    def turn(self) -> None:
        """One pass. Blocks for a sync if that runs inline, and for nothing else.

        Raises:
            StorageFailed: a write or sync failed; nothing of it was acknowledged.
            InternalError: a broken invariant.
        """
        self._check_healthy()
        self._in_turn = True  # stays so if anything below raises: the node is then out of order for good
        journal = self.journal
        self._wall_ms = self._clock.wall_ms()
        self._finish_sync()
        is_awaited = (
            self._syncobj.role is not Role.LEADER and not self._outbox
        )  # by the leader, with nothing to tell before
        if not (is_awaited and journal.needs_sync and not journal.is_syncing):
            self._tick_and_send()
        while journal.needs_sync and not journal.is_syncing:
            self._sync_job = journal.begin_sync()
            self._sync.start(self._sync_job.run)
            self._finish_sync()
            self._tick_and_send()
        self._in_turn = False

    def _tick_and_send(self) -> None:
        if self.can_tick:
            try:
                self.tick()
            except OSError as error:
                raise StorageFailed(f"cannot read the outgoing snapshot: {error.strerror or error}") from error
        if self.send is not None:
            for peer, message in self.take_messages():
                self.send(peer, message)

    def _finish_sync(self) -> None:
        if self._sync_job is None:
            return
        done = self._sync.take()
        if done is not None:
            job, self._sync_job = self._sync_job, None
            self.journal.end_sync(job, done.error)
            self.on_synced()

    def on_synced(self) -> None:
        """The journal's ``durable_index``, or its durable term and vote, may have moved."""
        self._is_tick_requested |= self._leader.on_synced()
        self._install_snapshot()
        held, self._follower.deferred_append = self._follower.deferred_append, None
        if held is not None and (leader := self._known_leader()) is not None:
            self._handle_append(leader, held)
        self._refresh_state()

    @property
    def can_tick(self) -> bool:
        """False while a group of one voter has something that is not synced: a tick would count it as committed. And
        while the list that ends this is not: a tick would send it."""
        is_free = not self.membership.is_only_voter and self.journal.durable_index >= self._first_expansion_index
        return is_free or (not self.journal.needs_sync and not self.journal.is_syncing)

    @property
    def _is_only_member(self) -> bool:
        """Whether nobody else belongs to the group."""
        return self.membership.is_only_voter and not self.membership.non_voters

    @property
    def _needs_tick(self) -> bool:
        """Whether a tick has something to do now, whatever the time."""
        if self.membership.is_only_voter and (self._syncobj.role is not Role.LEADER or self.role is not Role.LEADER):
            return True
        return bool(self._proposals.queued) or (self._is_tick_requested and not self._is_only_member)

    @property
    def next_deadline_s(self) -> float:
        """When a tick has something to do by time."""
        if self._is_only_member or not self.membership.can_campaign:
            return float("inf")
        if self._leader.progress and self._syncobj.role is Role.LEADER:
            return min(self._leader.next_deadline_s(), self._transfer.next_deadline_s())
        return self.elections.deadline_s

    def tick(self) -> None:
        """Let SyncObj work: commit what is synced, append what waits, send, campaign if it is time."""
        if not self.can_tick:
            raise InternalError("a single voter must not tick before its log is synced")
        self._now_s = now_s = self._clock.monotonic_s()
        is_wanted, self._is_tick_requested = self._needs_tick, False
        if self._syncobj.role is Role.LEADER:
            if not (is_wanted or self.membership.is_only_voter or now_s >= self.next_deadline_s):
                return
            self._tick_leader(is_wanted)
        elif self.membership.is_only_voter:
            self.elections.start_election(self.node_id, now_s)
            self._syncobj.campaign(now_s)
        elif not self._tick_follower():
            return
        self._refresh_state()

    def _tick_follower(self) -> bool:
        """SyncObj has nothing to do but to count what it takes for applied; now and then, so that it never is
        much. Returns whether it did anything."""
        core, now_s = self._syncobj, self._now_s
        is_time = now_s >= self.elections.deadline_s and self.membership.can_campaign
        if is_time:
            self._candidate.request_prevotes(now_s)
        if not is_time and core.commit_index - self._last_tick_commit_index < _FOLLOWER_TICK_ENTRIES:
            return False
        self._advance_last_applied()
        return True

    def _advance_last_applied(self) -> None:
        self._last_tick_commit_index = self._syncobj.commit_index
        self._syncobj.tick(self._now_s)

    def _tick_leader(self, is_wanted: bool) -> None:
        """SyncObj sends first and appends then, so what waits takes two ticks; a lone entry takes one. A tick
        that may send looks at each cursor: not without need. Its check of the quorum wants the time, now and
        then, and before anything is appended."""
        core, now_s = self._syncobj, self._now_s
        self._leader.set_time(now_s, self._wall_ms)
        if not self.membership.is_only_voter and (now_s >= self._quorum_check_due_s or not self._leader.progress):
            self._quorum_check_due_s = now_s + self._heartbeat_s / 2
            is_wanted = False
            if not core.tick_leader(now_s):
                return
        if self.membership.non_voters and not self._leader.progress:
            self._start_leader_term()  # SyncObj sends nothing, so _on_append is not called
        if not self.membership.is_stable:
            self._reconcile_membership()
        waiting = self._proposals.take_queued()
        if waiting:
            was_alone, before = self.membership.is_only_voter, self.membership.voters
            is_lone = len(waiting) == 1 and not was_alone
            for payload in waiting:
                if voter_lists.is_membership_entry(payload):
                    before = self._queue_change(payload, before)
                    is_lone = False
                else:
                    core.enqueue(payload)
            if not core.tick_leader(now_s, queued=len(waiting), should_send=was_alone, send_immediately=is_lone):
                return
            self._apply_membership()
            if was_alone and not self.membership.is_only_voter:
                self._first_expansion_index, self._is_tick_requested = self.journal.last_index, True
            if was_alone or self.membership.is_only_voter:
                return  # what is new must be synced first
            is_wanted = not is_lone
        sends = not self._leader.progress or self._leader.has_unsent_entries
        if (is_wanted or sends or self.membership.is_only_voter) and not core.tick_leader(now_s, should_send=sends):
            return
        if not self._leader.progress:
            return
        target = self._transfer.poll(core, now_s)
        if target is not None:
            self._outbox.append((target, m.TimeoutNow(core.term)))
        self._leader.replicate_to_non_voters()
        self._leader.send_heartbeats(now_s)
        self._leader.send_snapshots(now_s)

    def _reconcile_membership(self) -> None:
        """The next step toward what the log says is wanted, whoever began it."""
        if self.role is not Role.LEADER or self._transfer.target is not None or self._proposals.is_full:
            return
        step = self.membership.plan_next_change(
            self.commit_queue.commit_index, has_queued_change=self._proposals.has_membership,
            is_ready=self._leader.is_ready_to_vote, is_unavailable=self._leader.is_unavailable,
        )  # fmt: skip
        if step is None:
            return
        if step.needs_transfer:
            staying = [
                id for id in self.membership.peers if self.membership.records[id].state is not MemberState.LEAVING
            ]
            self._transfer.begin(self._leader.find_most_up_to_date(staying), self._now_s)
            return
        if not self._leader.has_active_quorum(step.voters):
            return  # they could neither commit that list nor take it back
        for _each in step.new_voters or (None,):
            self._proposals.add_membership(self.term, voter_lists.encode(step.voters, step.records))

    def _queue_change(self, payload: bytes, before: tuple[str, ...]) -> tuple[str, ...]:
        """SyncObj takes one voter more or less at a time; a list that changes none goes by it. Returns whom it has."""
        added, gone = self.membership.diff_voters(payload, before)
        if added is None and gone is None:
            self._syncobj.enqueue(payload)
            return before
        self._syncobj.change_voters(payload, add=added, remove=None if added else gone)
        if added is not None:
            return (*before, added)
        return tuple(id for id in before if id != gone)

    def _on_append(self, peer: str, prev_index: int, prev_term: int, count: int) -> bool:
        """SyncObj sends; it may have become leader in this very call."""
        if self._leader.term != self._syncobj.term:
            self._start_leader_term()
        return self._leader.send_entries(peer, prev_index, prev_term, count)

    def _start_leader_term(self) -> None:
        self._leader.start_term(self.membership.peers, self.membership.non_voters, self._now_s, self._wall_ms)
        self.elections.end_election()

    def _send(self, peer: str, message: m.Message) -> None:
        self._outbox.append((peer, message))

    def take_messages(self) -> list[tuple[str, bytes]]:
        """(member, message) to send, in order; what waits for a sync comes when that is done."""
        if self._is_only_member:  # nobody is left to hear anything but that
            out, self._outbox = [sent for sent in self._outbox if isinstance(sent[1], m.Removed)], []
            return m.encode_all(out)
        if (leader := self._known_leader()) is not None:
            ack = self._follower.take_due_ack(self._wall_ms, self._now_s)
            if ack is not None:
                self._outbox.append((leader, ack))
        self._outbox += self._candidate.release_synced_votes(self._syncobj.term)
        out, self._outbox = self._outbox, []
        return m.encode_all(out)

    # ---- what became of it ------------------------------------------------------------------------

    def _refresh_state(self) -> None:
        """Read SyncObj's state and tell what changed."""
        core, journal = self._syncobj, self.journal
        if core.outbox:
            self._drain_syncobj_outbox()
        committed = min(core.commit_index, journal.durable_index)
        if committed < self.commit_queue.commit_index:
            raise InternalError(f"the commit index decreased from {self.commit_queue.commit_index} to {committed}")
        if committed > self.commit_queue.commit_index:
            self.commit_queue.commit_index = committed
            self._proposals.on_committed(committed)
            self._notify_removed_member()
            if self.membership.on_committed(committed):
                self._is_tick_requested |= not self.membership.is_stable
        if self._leader.term and self.membership.is_only_voter:
            self.reads.confirm(self._leader.read_round)  # nobody else is left to ask
            if self._is_only_member:
                self._leader.end_term()
        if self._leader.term and core.role is not Role.LEADER:
            self._leader.end_term()
            self._transfer.end()
            self.elections.restart_timer(self._now_s)
        if core.role != self._syncobj_role or self.role is not Role.LEADER or core.term != self.term:
            self._syncobj_role = core.role
            self._update_role()

    def _drain_syncobj_outbox(self) -> None:
        """Besides appends and vote requests SyncObj may send votes; a group of one, nothing at all."""
        for peer, message in self._syncobj.outbox:
            if message["type"] != "response_vote" or self.membership.is_only_voter:
                raise InternalError(f"PySyncObj sent an unexpected {message['type']} message to {peer}")
            self._candidate.on_vote_granted(peer, message["term"], self._now_s)
        self._syncobj.outbox.clear()

    def _apply_membership(self) -> None:
        """The log may have another list than before: in force from the entry on, and gone when it is cut away."""
        before = self.membership.records
        if not self._reload_membership():
            return
        core, admitted = self._syncobj, self.membership.records
        anew = {id for id, seat in before.items() if id in admitted and admitted[id].incarnation != seat.incarnation}
        if core.role is Role.LEADER:
            if core.peers != self.membership.peers:
                raise InternalError(
                    f"PySyncObj lists {core.peers} as the other voters, but the log lists {self.membership.peers}"
                )
            if self._leader.term:
                self._leader.set_members(self.membership.peers, self.membership.non_voters, anew, self._now_s)
        else:  # even if the names are the same: behind one there may be another
            core.recreate(self.membership.peers, self.journal.commit_index, self._now_s)
        self.elections.set_voters(len(self.membership.voters), self._now_s)

    def _reload_membership(self) -> bool:
        """Whether the log has another list. Whose directory is another one begins anew."""
        before, members_before = self.membership.records, self.membership.members
        if not self.membership.reload():
            return False
        now = self.membership.records
        for id, seat in before.items():
            if id not in now or now[id].incarnation != seat.incarnation:
                self._peer_clocks_ms.pop(id, None)
        for gone in set(members_before) - set(self.membership.members):
            self._pending_removal = gone, self.membership.list_index
        return True

    def _notify_removed_member(self) -> None:
        """Who was removed is told when that is committed, so that it does not go on asking for votes."""
        if self._pending_removal is not None and self._pending_removal[1] <= self.commit_queue.commit_index:
            name, index = self._pending_removal
            self._pending_removal = None
            if (
                self._syncobj.role is Role.LEADER and name not in self.membership.members
            ):  # else another has its name now
                self._outbox.append((name, m.Removed(self._syncobj.term, index)))

    def _known_leader(self) -> str | None:
        """Who leads the present term, if it is another node and was heard."""
        return self._follower.leader_id if self._follower.term == self._syncobj.term else None

    def _update_role(self) -> None:
        core, journal = self._syncobj, self.journal
        term = core.term
        match core.role:
            case Role.LEADER:
                ready = journal.term_at(self.commit_queue.commit_index) == term
                role, leader_id = (Role.LEADER if ready else Role.CANDIDATE), (self.node_id if ready else None)
            case Role.CANDIDATE:
                role, leader_id = Role.CANDIDATE, None
            case _:
                role, leader_id = Role.FOLLOWER, None if self._candidate.is_leader_missing else self._known_leader()
        if term < self.term:
            raise InternalError(f"the term decreased from {self.term} to {term}")
        if (role, term, leader_id) == (self.role, self.term, self.leader_id):
            return
        if self.role is Role.LEADER:
            self._proposals.clear()
            self.reads.fail_all()
        self.role, self.term, self.leader_id = role, term, leader_id
        self._role_changes.append(RoleChange(role, term, leader_id))

    def take_role_changes(self) -> list[RoleChange]:
        """What became of role, term and leader since the last call, in order."""
        changes, self._role_changes = self._role_changes, []
        return changes

    # ---- what is committed, and the log behind it ---------------------------------------------------

    @property
    def wants_snapshot(self) -> bool:
        """Whether a member waits for a snapshot, and none is offered that goes with the log."""
        return self._leader.wants_snapshot

    def offer_snapshot(self, source: SnapshotSource | None) -> None:
        """Send this to members that need entries which are compacted away. It must stay readable and unchanged until
        another (or None) is offered and the turn after that has run."""
        self._check_healthy()
        self._leader.snapshot_source = source
        self._is_tick_requested = True

    def limit_log_size(self, log_bytes_max: int | None) -> None:
        """What the log may keep for members that are behind while the disk is nearly full; None: it is not."""
        self.journal.is_disk_low = log_bytes_max is not None
        self._keep_bytes = self._keep_bytes_max if log_bytes_max is None else min(log_bytes_max, self._keep_bytes_max)

    def compact(self, index: int) -> None:
        """Entries ``<= index`` are in a durable checkpoint of the store: the log may drop them."""
        self._check_healthy()
        if index > self.commit_queue.delivered_index:
            raise InternalError(f"cannot compact the log up to entry {index}: it has not been applied")
        self._now_s = self._clock.monotonic_s()
        if not self.journal.is_disk_low:
            held_index = self._leader.get_compaction_limit(self._now_s)
            index = index if held_index is None else min(index, held_index)
        if self._syncobj.role is not Role.LEADER:
            self._advance_last_applied()  # SyncObj must have counted as applied what goes, or it would stick there for ever
            self._refresh_state()
        if self.journal.compact(index, 0 if self._is_only_member else self._keep_bytes):
            self._leader.on_compacted()

    def close(self) -> None:
        """Wait for a sync that runs, and close the files. What was not acknowledged may or may not be kept."""
        if not self._closed:
            self._closed = True
            self._sync.close()
            self._syncobj.close()
            self.journal.close()

    def _check_healthy(self) -> None:
        if self._closed:
            raise InternalError("this Raft node is closed")
        if self.journal.failure is not None:
            raise StorageFailed(self.journal.failure)
        if self._in_turn:
            raise InternalError("this Raft node failed earlier and must be restarted")
