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
from tq.raft.candidate import Candidacy
from tq.raft.commit_queue import Committed
from tq.raft.elections import Elections
from tq.raft.follower import Following
from tq.raft.leader import Leading
from tq.raft.leadership_transfer import Transfer
from tq.raft.log import voter_lists
from tq.raft.log.journal import Journal, SyncJob
from tq.raft.log.recovery import open_journal
from tq.raft.log.sync import SyncStrategy
from tq.raft.log.voter_lists import Standing
from tq.raft.membership.changes import Voting
from tq.raft.proposals import Proposals
from tq.raft.pysyncobj_adapter import NO_OP, Core, Role
from tq.raft.read_index import Reads
from tq.raft.snapshot_receiver import SnapshotReceiving
from tq.raft.snapshots import Incoming, SnapshotSource, pending_id, whole_path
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
        ready_ms: int = limits.FOLLOWER_READY_MS, joins: bool = False, founders: Mapping[str, bytes] | None = None,
    ) -> None:  # fmt: skip
        if not 0 < heartbeat_ms < election_ms[0] <= election_ms[1]:
            raise InternalError(
                f"the heartbeat interval ({heartbeat_ms} ms) must be positive and below the election timeout range "
                f"{election_ms} ms"
            )
        pending = pending_id(disk)  # its bytes were compared by who gave them to the store
        if pending is not None and applied_index < pending.index:
            raise InternalError(
                f"the store has applied only entry {applied_index}: install the snapshot {whole_path(pending)} first"
            )
        self.node_id = node_id
        self.journal: Journal = open_journal(
            disk, random, floor_index=applied_index, segment_bytes=segment_bytes, tail_bytes_max=tail_bytes_max,
            snapshot=None if pending is None else (pending.index, pending.term),
        )  # fmt: skip
        try:
            self.voting = Voting(node_id, () if joins else tuple(sorted({node_id, *peers})), self.journal, founders)
        except TqError:
            self.journal.close()
            raise
        self.incoming = Incoming(disk, pending)
        self.committed = Committed(self.journal, self.incoming, applied_index, self._check)
        self._clock = clock
        self._now_s = now_s = clock.monotonic_s()
        self._wall_ms = 0
        self._sync = sync
        self._job: SyncJob | None = None
        self._in_turn = False
        self._closed = False
        self._keep_bytes = self._keep_bytes_max = keep_bytes
        self._election_ms = election_ms
        self._heartbeat_s = heartbeat_ms / 1000
        self._core = Core(
            node_id, self.voting.peers, self.journal, applied_index=self.journal.commit_index, now_s=now_s,
            fallback_s=election_ms[1] / 1000, on_append=self._on_append,
        )  # fmt: skip
        self._core_role = Role.FOLLOWER
        self.elections = Elections(len(self.voting.voters), random, election_ms, now_s)
        self._candidacy = Candidacy(
            node_id, self.journal, self.voting, self.elections, core=self._core,
            known_leader=self._known_leader, send=self._send,
        )  # fmt: skip
        self._following = Following(self.journal, self._heartbeat_s / 2)
        self._leading = Leading(
            self._core, self.journal, self._send, heartbeat_s=self._heartbeat_s, part_bytes=part_bytes, ready_ms=ready_ms
        )  # fmt: skip
        self._proposals = Proposals(self.journal)
        self.reads = Reads()
        self._transfer = Transfer(election_ms[1] / 1000)
        self._receiving = SnapshotReceiving(self.journal, self.incoming)
        self._out: list[tuple[str, m.Message]] = []
        self._tick_wanted = False
        self._grown_index = 0  # of the list that ended a group of one voter: it is synced before anybody is sent it
        self._gone: tuple[str, int] | None = None  # who is being removed, and the entry that says so
        self._check_due_s = 0.0  # when SyncObj must look at the time again, while it leads
        self._ticked_commit = 0  # SyncObj's commit index when a follower let it tick
        self._changes: list[RoleChange] = []
        self._clocks_ms: dict[str, int] = {}  # wall clocks of members, as last heard, less our monotonic clock
        self.role = Role.FOLLOWER
        self.term = self._core.term
        self.leader_id: str | None = None
        self.strangers = 0
        self.send: Send | None = None
        self.run_now: Callable[[], None] | None = None
        if pending is not None:
            self.committed.installed()

    # ---- what it knows ----------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        return self.role is Role.LEADER

    @property
    def leads_term(self) -> int:
        """The term that this node leads by Raft's rules, ready or not; 0 if none."""
        return self._core.term if self._core.role is Role.LEADER else 0

    @property
    def last_index(self) -> int:
        return self.journal.last_index

    @property
    def told_index(self) -> int | None:
        """The highest commit index that the leader has named, however far this node is; None: it
        is us, or none has been heard lately."""
        if self._known_leader() is None or not self.elections.is_sticky(self._now_s):
            return None
        return self._following.told_index

    @property
    def needed_index(self) -> int | None:
        """What a follower must have applied to have all that was committed when it heard its leader first, or again
        after a silence. None: as for ``told_index``, or too little is here to know it."""
        return None if self.told_index is None else self._following.needed_index(self.committed.index)

    def missing_bytes(self) -> dict[str, int | None]:
        """Of a leader: see ``Leading.missing_bytes``."""
        return self._leading.missing_bytes()

    def is_away(self, member: str) -> bool:
        """Of a leader: see ``Leading.is_away``."""
        return self._leading.is_away(member)

    @property
    def clock_offsets_ms(self) -> dict[str, int]:
        """The wall clocks of the other voters less ours as it is now. A jump of ours does not
        look like one of a member that is silent."""
        ours_ms = self._clock.wall_ms() - self._clock.monotonic_ms()
        return {peer: self._clocks_ms[peer] - ours_ms for peer in self.voting.peers if peer in self._clocks_ms}

    def refusal(self, peer: str, incarnation: bytes, index: int) -> str | None:
        """Why ``peer`` is not heard with that data directory, which entry ``index`` admitted, as it says; or None."""
        return self.voting.refusal(peer, incarnation, index, self.committed.index)

    def is_gone(self, peer: str, index: int) -> bool:
        """Whether ``peer``, which entry ``index`` admitted, was removed for good."""
        return self.voting.is_gone(peer, index, self.committed.index)

    def statistics(self) -> NodeStatistics:
        journal, sync = self.journal.statistics(), self._sync.statistics()
        return NodeStatistics(
            self.role, self.term, self.leader_id, self.journal.last_index, self.journal.durable_index, self.committed.index,
            self.journal.base_index, journal.bytes, journal.segments, journal.tail_bytes,
            sync.mode, sync.syncs, sync.last_ms, sync.p50_ms, sync.p99_ms, self.elections.started,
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
        self._check_open()
        return self._proposals.add(self.term, data, NO_OP)

    def change_voters(self, voters: list[str], incarnation: bytes | None = None) -> tuple[int, int]:
        """Have the log hold another list of voters: one more or one less than now. In force from the next tick on.
        Returns the (term, index) it will have if it is committed.

        Raises:
            NotLeader: nothing was taken.
            Backpressure: the change before is not committed, or leadership is handed over; nothing was taken.
            InvalidRequest: more than one voter differs, or too many, or this node is to go (hand over first).
        """
        self._check_open()
        waits = self._proposals.has_members
        payload = self.voting.change(voters, self.committed.index, waits=waits, incarnation=incarnation)
        return self._proposals.add_members(self.term, payload)

    def replace_voter(self, name: str, incarnation: bytes) -> tuple[int, int]:
        """Have the data directory ``incarnation`` take the place of the one that ``name`` has; see voting.py. The vote
        follows by itself. Returns the (term, index) of the entry that admits it, if it is committed.

        Raises NotLeader, Backpressure, InvalidRequest, as ``change_voters``.
        """
        return self._change(self.voting.replace, name, incarnation)

    def add_member(
        self, name: str, incarnation: bytes, addresses: tuple[str, ...] = (), others: Mapping[str, tuple[str, ...]] | None = None,
    ) -> tuple[int, int]:  # fmt: skip
        """Have ``name`` follow, and vote when it has kept up and the number of voters stays odd (growing.py). others:
        where the other members listen. Returns the (term, index) of the entry that admits it, if it is committed.

        Raises NotLeader, Backpressure, InvalidRequest, as ``change_voters``.
        """
        return self._change(self.voting.add, name, incarnation, addresses, others or {})

    def remove_member(self, name: str) -> tuple[int, int]:
        """Have ``name`` go, after its successor votes; as ``add_member``. This node hands over before."""
        return self._change(self.voting.let_go, name)

    def move_members(self, addresses: Mapping[str, tuple[str, ...]]) -> tuple[int, int]:
        """Have the log say where they listen. That touches neither votes nor directories; as ``add_member``."""
        return self._change(self.voting.move, addresses)

    def keep_member(self, name: str) -> tuple[int, int]:
        """Have ``name`` stay, which is to go; as ``add_member``."""
        return self._change(self.voting.keep, name)

    def _change(self, make: Callable[..., bytes], *arguments: object) -> tuple[int, int]:
        self._check_open()
        payload = make(*arguments, self.committed.index, waits=self._proposals.has_members)
        return self._proposals.add_members(self.term, payload)

    @property
    def changes_members(self) -> bool:
        """Whether a list of members is proposed that the log does not have yet: who belongs is about to change."""
        return self._proposals.has_members

    def transfer(self, target: str | None = None, among: Collection[str] | None = None) -> str:
        """Hand leadership over to ``target``, or to the member that has most (``among`` these, if they are given and
        not none). Proposals pause until that is done, or until the longest election time-out has passed. Role changes
        tell how it ended. Returns who is to lead.

        Raises:
            NotLeader: nothing was done.
            InvalidRequest: ``target`` is no other member.
        """
        self._check_leads("Send the transfer request to the leader")
        peers = self.voting.peers
        if not peers or not self._leading.progress or (target is not None and target not in peers):
            raise InvalidRequest.of(
                "target", target, f"it must be one of the other voters ({', '.join(peers) or 'there are none'})"
            )
        target = target or self._leading.furthest(among)
        self._transfer.begin(target, self._clock.monotonic_s())
        self._tick_wanted = True
        return target

    @property
    def transfer_target(self) -> str | None:
        """Who is to lead next, while that is under way; ``propose`` refuses then."""
        return self._transfer.target

    def read_index(self) -> int:
        """Begin a linearizable read. Returns its ticket; ``reads.take`` tells at which index it may be answered.

        Raises NotLeader.
        """
        self._check_leads("Send the request to the leader")
        self._leading.round += 1
        self._tick_wanted = True
        return self.reads.add(self.committed.index, self._leading.round, self._leading.confirmed_round())

    def _check_open(self) -> None:
        self._check_leads("The request had no effect")
        self._transfer.check_open()

    def _check_leads(self, advice: str) -> None:
        self._check()
        if self.role is not Role.LEADER:
            raise NotLeader(f"this node is not the leader. {advice}", leader=self.leader_id)

    # ---- what other members say -------------------------------------------------------------------

    @property
    def needs_turn(self) -> bool:
        """Whether ``turn`` has something to do, for who has just called ``receive``."""
        return not self.is_quiet or self.journal.needs_sync or self.committed.index > self.committed.taken_index

    @property
    def is_quiet(self) -> bool:
        """Leading, with nothing to do or to tell but by time: so it is after an
        acknowledgement of what a majority had."""
        return (
            self._core.role is Role.LEADER
            and not (self._wants_tick or self._out or self._changes or self.reads.has_ends or self._transfer.target)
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
        self._check()
        if self._is_by_itself:
            self.strangers += 1
            return
        message = m.decode(data)
        if not self._is_heard(peer, message, incarnation):
            self.strangers += 1
            return
        self._in_turn = True
        self._now_s, self._wall_ms = self._clock.monotonic_s(), self._clock.wall_ms()
        try:
            if self._passes_terms(peer, message):
                self._take(peer, message)
            self._take_over()
        except OSError as error:
            raise StorageFailed(f"cannot store the incoming snapshot: {error.strerror or error}") from error
        self._in_turn = False

    def _is_heard(self, peer: str, message: m.Message, incarnation: bytes | None) -> bool:
        match message:
            case m.Ack() | m.Reject() | m.SnapshotAck():
                return self.voting.counts(peer, incarnation, votes=False)
            case m.Vote() | m.PreVoteReply():
                return self.voting.counts(peer, incarnation)
            case _:
                return not self.voting.alone  # who votes alone has nobody to follow or to elect

    def peer_gone(self, peer: str) -> None:
        """The process of ``peer`` ended: nobody listens at its address, and all connections with it
        are over. A hint, that shortens an election (elections.py); ``turn`` must follow. Do not call
        it for a connection that merely broke."""
        self._check()
        self._now_s = self._clock.monotonic_s()
        if self._core.role is Role.FOLLOWER and self._known_leader() == peer:
            self._candidacy.leader_gone(self._now_s)
        self._take_over()

    def _passes_terms(self, peer: str, message: m.Message) -> bool:
        """Compare terms, and follow in a higher one. Returns whether the message counts."""
        core = self._core
        if message.term < core.term:
            match message:
                case m.PreVoteReply(granted=True):
                    return True  # the voter has not heard of our term, and need not: else the highest term never wins
                case m.PreVote() | m.RequestVote() | m.Append() | m.SnapshotPart() | m.TimeoutNow():
                    self._out.append((peer, m.Stale(core.term)))
            return False
        if message.term > core.term:
            match message:
                case m.PreVote():
                    return True
                case m.RequestVote(transfer=False) if self._candidacy.is_sticky(self._now_s):
                    return False
            core.step_up(peer, message.term, self._now_s)
            self.elections.end()
            self.elections.forget_leader()
            self._take_over()
        return True

    def _take(self, peer: str, message: m.Message) -> None:
        """``message`` is of the present term, or of a kind for which that does not matter."""
        match message:
            case m.Append():
                self._take_append(peer, message)
            case m.Ack() | m.Reject() | m.SnapshotAck():
                self._take_answer(peer, message)
            case m.SnapshotPart():
                self._take_part(peer, message)
            case m.PreVote() | m.PreVoteReply() | m.RequestVote() | m.Vote() | m.TimeoutNow():
                self._candidacy.take(peer, message, self._now_s)
            case m.Lost():
                self._following.check_loss(peer, message)
            case m.Removed():
                self.voting.was_removed(message.index)
            case m.Stale():
                pass  # its term was all it had to say
            case _:
                assert_never(message)

    def _hear_leader(self, peer: str, message: m.Append | m.SnapshotPart) -> None:
        """``peer`` leads the present term."""
        if self._core.role is Role.LEADER:
            raise InternalError(
                f"election safety violated: both {peer} and this node are leaders of term {message.term}"
            )
        is_anew = not self.elections.is_sticky(self._now_s)
        self._following.hear(peer, message.term, self._core.commit_index, is_anew=is_anew)
        self._clocks_ms[peer] = message.wall_ms - round(self._now_s * 1000)
        self._candidacy.leader_missed = False
        self.elections.heard_leader(self._now_s)

    def _take_append(self, peer: str, message: m.Append) -> None:
        self._hear_leader(peer, message)
        if self._receiving.waiting is not None:
            return  # the log is about to begin anew
        answer = self._following.append(message, self._core.commit_index, self._wall_ms, self._now_s)
        commit_index = min(message.commit_index, self._following.matched_index)
        if isinstance(answer, m.Ack):
            self._receiving.not_needed()
        self._adopt_voters()
        self._core.feed_heartbeat(peer, message.term, commit_index, self._now_s)
        if answer is not None:
            self._out.append((peer, answer))

    def _take_part(self, peer: str, message: m.SnapshotPart) -> None:
        self._hear_leader(peer, message)
        self._core.feed_heartbeat(peer, message.term, self._core.commit_index, self._now_s)  # none is taken from it
        answer = self._receiving.take(message, self._following, self._wall_ms)
        if answer is not None:
            self._out.append((peer, answer))
        elif self._install():
            self._take_part(peer, message)  # to be answered as one that is here

    def _install(self) -> bool:
        """If a snapshot is whole and no sync runs: SyncObj anew on a log that begins behind it."""
        if not self._receiving.begin_log():
            return False
        self._take_list()
        self.elections.set_voters(len(self.voting.voters), self._now_s)
        self._core.renew(self.voting.peers, self.journal.commit_index, self._now_s)
        self._core_role = Role.FOLLOWER
        self._following = Following(self.journal, self._heartbeat_s / 2)
        self.committed.index = self.journal.base_index
        return True

    def _take_answer(self, peer: str, message: m.Ack | m.Reject | m.SnapshotAck) -> None:
        if self._core.role is not Role.LEADER or self._leading.term != message.term:
            return
        self._clocks_ms[peer] = message.wall_ms - round(self._now_s * 1000)
        is_wanted = self._leading.answered(peer, message, self._now_s)
        self._tick_wanted |= is_wanted or self._transfer.target is not None  # who is to lead may have everything now
        self.reads.confirm(self._leading.confirmed_round())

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
        if self._job is None and self.journal.needs_sync:
            return 0
        if not self.may_tick:
            return limits.RAFT_ALONE_WAKE_MS  # the end of the sync wakes it
        wait_s = self.wakes_at_s - self._clock.monotonic_s()
        if wait_s >= limits.RAFT_ALONE_WAKE_MS / 1000 and not self._wants_tick:
            return limits.RAFT_ALONE_WAKE_MS
        return 0 if self._wants_tick or wait_s <= 0 else math.ceil(wait_s * 1000)

    def turn(self) -> None:
        """One pass. Blocks for a sync if that runs inline, and for nothing else.

        Raises:
            StorageFailed: a write or sync failed; nothing of it was acknowledged.
            InternalError: a broken invariant.
        """
        self._check()
        self._in_turn = True  # stays so if anything below raises: the node is then out of order for good
        journal = self.journal
        self._wall_ms = self._clock.wall_ms()
        self._take_sync()
        is_awaited = self._core.role is not Role.LEADER and not self._out  # by the leader, with nothing to tell before
        if not (is_awaited and journal.needs_sync and not journal.syncing):
            self._tick_and_send()
        while journal.needs_sync and not journal.syncing:
            self._job = journal.begin_sync()
            self._sync.start(self._job.run)
            self._take_sync()
            self._tick_and_send()
        self._in_turn = False

    def _tick_and_send(self) -> None:
        if self.may_tick:
            try:
                self.tick()
            except OSError as error:
                raise StorageFailed(f"cannot read the outgoing snapshot: {error.strerror or error}") from error
        if self.send is not None:
            for peer, message in self.take_messages():
                self.send(peer, message)

    def _take_sync(self) -> None:
        if self._job is None:
            return
        done = self._sync.take()
        if done is not None:
            job, self._job = self._job, None
            self.journal.end_sync(job, done.error)
            self.synced()

    def synced(self) -> None:
        """The journal's ``durable_index``, or its durable term and vote, may have moved."""
        self._tick_wanted |= self._leading.synced()
        self._install()
        held, self._following.held = self._following.held, None
        if held is not None and (leader := self._known_leader()) is not None:
            self._take_append(leader, held)
        self._take_over()

    @property
    def may_tick(self) -> bool:
        """False while a group of one voter has something that is not synced: a tick would count it as committed. And
        while the list that ends this is not: a tick would send it."""
        is_free = not self.voting.alone and self.journal.durable_index >= self._grown_index
        return is_free or (not self.journal.needs_sync and not self.journal.syncing)

    @property
    def _is_by_itself(self) -> bool:
        """Whether nobody else belongs to the group."""
        return self.voting.alone and not self.voting.followers

    @property
    def _wants_tick(self) -> bool:
        """Whether a tick has something to do now, whatever the time."""
        if self.voting.alone and (self._core.role is not Role.LEADER or self.role is not Role.LEADER):
            return True
        return bool(self._proposals.waiting) or (self._tick_wanted and not self._is_by_itself)

    @property
    def wakes_at_s(self) -> float:
        """When a tick has something to do by time."""
        if self._is_by_itself or not self.voting.may_campaign:
            return float("inf")
        if self._leading.progress and self._core.role is Role.LEADER:
            return min(self._leading.wakes_at_s(), self._transfer.wakes_at_s())
        return self.elections.deadline_s

    def tick(self) -> None:
        """Let SyncObj work: commit what is synced, append what waits, send, campaign if it is time."""
        if not self.may_tick:
            raise InternalError("a single voter must not tick before its log is synced")
        self._now_s = now_s = self._clock.monotonic_s()
        is_wanted, self._tick_wanted = self._wants_tick, False
        if self._core.role is Role.LEADER:
            if not (is_wanted or self.voting.alone or now_s >= self.wakes_at_s):
                return
            self._lead(is_wanted)
        elif self.voting.alone:
            self.elections.begin(self.node_id, now_s)
            self._core.campaign(now_s)
        elif not self._follow():
            return
        self._take_over()

    def _follow(self) -> bool:
        """SyncObj has nothing to do but to count what it takes for applied; now and then, so that it never is
        much. Returns whether it did anything."""
        core, now_s = self._core, self._now_s
        is_time = now_s >= self.elections.deadline_s and self.voting.may_campaign
        if is_time:
            self._candidacy.ask_prevotes(now_s)
        if not is_time and core.commit_index - self._ticked_commit < _FOLLOWER_TICK_ENTRIES:
            return False
        self._let_apply()
        return True

    def _let_apply(self) -> None:
        self._ticked_commit = self._core.commit_index
        self._core.tick(self._now_s)

    def _lead(self, is_wanted: bool) -> None:
        """SyncObj sends first and appends then, so what waits takes two ticks; a lone entry takes one. A tick
        that may send looks at each cursor: not without need. Its check of the quorum wants the time, now and
        then, and before anything is appended."""
        core, now_s = self._core, self._now_s
        self._leading.set_time(now_s, self._wall_ms)
        if not self.voting.alone and (now_s >= self._check_due_s or not self._leading.progress):
            self._check_due_s = now_s + self._heartbeat_s / 2
            is_wanted = False
            if not core.lead(now_s):
                return
        if self.voting.followers and not self._leading.progress:
            self._begin_leading()  # SyncObj sends nothing, so _on_append is not called
        if not self.voting.is_whole:
            self._change_members()
        waiting = self._proposals.take_waiting()
        if waiting:
            was_alone, before = self.voting.alone, self.voting.voters
            is_lone = len(waiting) == 1 and not was_alone
            for payload in waiting:
                if voter_lists.is_members(payload):
                    before = self._queue_change(payload, before)
                    is_lone = False
                else:
                    core.queue(payload)
            if not core.lead(now_s, queued=len(waiting), sends=was_alone, is_lone=is_lone):
                return
            self._adopt_voters()
            if was_alone and not self.voting.alone:
                self._grown_index, self._tick_wanted = self.journal.last_index, True
            if was_alone or self.voting.alone:
                return  # what is new must be synced first
            is_wanted = not is_lone
        sends = not self._leading.progress or self._leading.lacks_entries
        if (is_wanted or sends or self.voting.alone) and not core.lead(now_s, sends=sends):
            return
        if not self._leading.progress:
            return
        target = self._transfer.go_on(core, now_s)
        if target is not None:
            self._out.append((target, m.TimeoutNow(core.term)))
        self._leading.feed_followers()
        self._leading.heartbeats(now_s)
        self._leading.send_snapshots(now_s)

    def _change_members(self) -> None:
        """The next step toward what the log says is wanted, whoever began it."""
        if self.role is not Role.LEADER or self._transfer.target is not None or self._proposals.is_full:
            return
        step = self.voting.next_step(
            self.committed.index, waits=self._proposals.has_members,
            is_ready=self._leading.is_ready, is_away=self._leading.is_away,
        )  # fmt: skip
        if step is None:
            return
        if step.hands_over:
            staying = [id for id in self.voting.peers if self.voting.admitted[id].standing is not Standing.LEAVES]
            self._transfer.begin(self._leading.furthest(staying), self._now_s)
            return
        if not self._leading.hears_majority(step.voters):
            return  # they could neither commit that list nor take it back
        for _each in step.votes_added or (None,):
            self._proposals.add_members(self.term, voter_lists.encode(step.voters, step.admitted))

    def _queue_change(self, payload: bytes, before: tuple[str, ...]) -> tuple[str, ...]:
        """SyncObj takes one voter more or less at a time; a list that changes none goes by it. Returns whom it has."""
        added, gone = self.voting.step_of(payload, before)
        if added is None and gone is None:
            self._core.queue(payload)
            return before
        self._core.change_voters(payload, add=added, remove=None if added else gone)
        if added is not None:
            return (*before, added)
        return tuple(id for id in before if id != gone)

    def _on_append(self, peer: str, prev_index: int, prev_term: int, count: int) -> bool:
        """SyncObj sends; it may have become leader in this very call."""
        if self._leading.term != self._core.term:
            self._begin_leading()
        return self._leading.append(peer, prev_index, prev_term, count)

    def _begin_leading(self) -> None:
        self._leading.begin(self.voting.peers, self.voting.followers, self._now_s, self._wall_ms)
        self.elections.end()

    def _send(self, peer: str, message: m.Message) -> None:
        self._out.append((peer, message))

    def take_messages(self) -> list[tuple[str, bytes]]:
        """(member, message) to send, in order; what waits for a sync comes when that is done."""
        if self._is_by_itself:  # nobody is left to hear anything but that
            out, self._out = [sent for sent in self._out if isinstance(sent[1], m.Removed)], []
            return m.encode_all(out)
        if (leader := self._known_leader()) is not None:
            ack = self._following.ack_due(self._wall_ms, self._now_s)
            if ack is not None:
                self._out.append((leader, ack))
        self._out += self._candidacy.release(self._core.term)
        out, self._out = self._out, []
        return m.encode_all(out)

    # ---- what became of it ------------------------------------------------------------------------

    def _take_over(self) -> None:
        """Read SyncObj's state and tell what changed."""
        core, journal = self._core, self.journal
        if core.outbox:
            self._take_outbox()
        committed = min(core.commit_index, journal.durable_index)
        if committed < self.committed.index:
            raise InternalError(f"the commit index decreased from {self.committed.index} to {committed}")
        if committed > self.committed.index:
            self.committed.index = committed
            self._proposals.end_committed(committed)
            self._tell_removed()
            if self.voting.commit(committed):
                self._tick_wanted |= not self.voting.is_whole
        if self._leading.term and self.voting.alone:
            self.reads.confirm(self._leading.round)  # nobody else is left to ask
            if self._is_by_itself:
                self._leading.end()
        if self._leading.term and core.role is not Role.LEADER:
            self._leading.end()
            self._transfer.end()
            self.elections.restart_timer(self._now_s)
        if core.role != self._core_role or self.role is not Role.LEADER or core.term != self.term:
            self._core_role = core.role
            self._tell_role()

    def _take_outbox(self) -> None:
        """Besides appends and vote requests SyncObj may send votes; a group of one, nothing at all."""
        for peer, message in self._core.outbox:
            if message["type"] != "response_vote" or self.voting.alone:
                raise InternalError(f"PySyncObj sent an unexpected {message['type']} message to {peer}")
            self._candidacy.voted(peer, message["term"], self._now_s)
        self._core.outbox.clear()

    def _adopt_voters(self) -> None:
        """The log may have another list than before: in force from the entry on, and gone when it is cut away."""
        before = self.voting.admitted
        if not self._take_list():
            return
        core, admitted = self._core, self.voting.admitted
        anew = {id for id, seat in before.items() if id in admitted and admitted[id].incarnation != seat.incarnation}
        if core.role is Role.LEADER:
            if core.peers != self.voting.peers:
                raise InternalError(
                    f"PySyncObj lists {core.peers} as the other voters, but the log lists {self.voting.peers}"
                )
            if self._leading.term:
                self._leading.set_members(self.voting.peers, self.voting.followers, anew, self._now_s)
        else:  # even if the names are the same: behind one there may be another
            core.renew(self.voting.peers, self.journal.commit_index, self._now_s)
        self.elections.set_voters(len(self.voting.voters), self._now_s)

    def _take_list(self) -> bool:
        """Whether the log has another list. Whose directory is another one begins anew."""
        before, members_before = self.voting.admitted, self.voting.members
        if not self.voting.take():
            return False
        now = self.voting.admitted
        for id, seat in before.items():
            if id not in now or now[id].incarnation != seat.incarnation:
                self._clocks_ms.pop(id, None)
        for gone in set(members_before) - set(self.voting.members):
            self._gone = gone, self.voting.listed_index
        return True

    def _tell_removed(self) -> None:
        """Who was removed is told when that is committed, so that it does not go on asking for votes."""
        if self._gone is not None and self._gone[1] <= self.committed.index:
            name, index = self._gone
            self._gone = None
            if self._core.role is Role.LEADER and name not in self.voting.members:  # else another has its name now
                self._out.append((name, m.Removed(self._core.term, index)))

    def _known_leader(self) -> str | None:
        """Who leads the present term, if it is another node and was heard."""
        return self._following.leader_id if self._following.term == self._core.term else None

    def _tell_role(self) -> None:
        core, journal = self._core, self.journal
        term = core.term
        match core.role:
            case Role.LEADER:
                ready = journal.term_at(self.committed.index) == term
                role, leader_id = (Role.LEADER if ready else Role.CANDIDATE), (self.node_id if ready else None)
            case Role.CANDIDATE:
                role, leader_id = Role.CANDIDATE, None
            case _:
                role, leader_id = Role.FOLLOWER, None if self._candidacy.leader_missed else self._known_leader()
        if term < self.term:
            raise InternalError(f"the term decreased from {self.term} to {term}")
        if (role, term, leader_id) == (self.role, self.term, self.leader_id):
            return
        if self.role is Role.LEADER:
            self._proposals.end_all()
            self.reads.end_all()
        self.role, self.term, self.leader_id = role, term, leader_id
        self._changes.append(RoleChange(role, term, leader_id))

    def take_changes(self) -> list[RoleChange]:
        """What became of role, term and leader since the last call, in order."""
        changes, self._changes = self._changes, []
        return changes

    # ---- what is committed, and the log behind it ---------------------------------------------------

    @property
    def wants_snapshot(self) -> bool:
        """Whether a member waits for a snapshot, and none is offered that goes with the log."""
        return self._leading.wants_snapshot

    def offer_snapshot(self, source: SnapshotSource | None) -> None:
        """Send this to members that need entries which are compacted away. It must stay readable and unchanged until
        another (or None) is offered and the turn after that has run."""
        self._check()
        self._leading.source = source
        self._tick_wanted = True

    def spare_disk(self, log_bytes_max: int | None) -> None:
        """What the log may keep for members that are behind while the disk is nearly full; None: it is not."""
        self.journal.spares_disk = log_bytes_max is not None
        self._keep_bytes = self._keep_bytes_max if log_bytes_max is None else min(log_bytes_max, self._keep_bytes_max)

    def compact(self, index: int) -> None:
        """Entries ``<= index`` are in a durable checkpoint of the store: the log may drop them."""
        self._check()
        if index > self.committed.taken_index:
            raise InternalError(f"cannot compact the log up to entry {index}: it has not been applied")
        self._now_s = self._clock.monotonic_s()
        if not self.journal.spares_disk:
            held_index = self._leading.hold_index(self._now_s)
            index = index if held_index is None else min(index, held_index)
        if self._core.role is not Role.LEADER:
            self._let_apply()  # SyncObj must have counted as applied what goes, or it would stick there for ever
            self._take_over()
        if self.journal.compact(index, 0 if self._is_by_itself else self._keep_bytes):
            self._leading.compacted()

    def close(self) -> None:
        """Wait for a sync that runs, and close the files. What was not acknowledged may or may not be kept."""
        if not self._closed:
            self._closed = True
            self._sync.close()
            self._core.close()
            self.journal.close()

    def _check(self) -> None:
        if self._closed:
            raise InternalError("this Raft node is closed")
        if self.journal.failure is not None:
            raise StorageFailed(self.journal.failure)
        if self._in_turn:
            raise InternalError("this Raft node failed earlier and must be restarted")
