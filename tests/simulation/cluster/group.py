"""A simulated Raft group with virtual clocks, simulated disks, a simulated network and checkers.

Each member has a disk that outlives its processes. A process is a ``Node`` with a minimal state machine (the list of
applied entries) that is checkpointed occasionally. Time jumps from event to event, and the same seed gives the same
run. After every turn of every node, the checkers verify election safety, log matching and leader completeness. They
also verify that committed entries are synced on a quorum, that each proposal has one correctly reported outcome, and
that reads are linearizable.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from hashlib import sha256

from tests.simulation.cluster.membership_checker import MembershipChecker
from tests.simulation.cluster.network import MessageNetwork
from tests.simulation.cluster.request_checker import RequestChecker
from tq import limits
from tq.errors import Backpressure, InvalidRequest, NotLeader, TqError
from tq.model import cbor
from tq.raft.commit_queue import Entry
from tq.raft.driver import DELIVERY_S_MAX, PassRunner
from tq.raft.log.sync import InlineSync, SyncStrategy
from tq.raft.log.voter_lists import MemberRecord, MembershipList, MemberState
from tq.raft.messages import ContinuedPart, decode
from tq.raft.node import Node
from tq.raft.read_index import ReadResult
from tq.raft.snapshots import TAG_BYTES, SnapshotId, find_pending_id, new_digest, read_verified
from tq.sim.checkers.raft import CommitChecker, ElectionChecker, LogMatchingChecker
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.clock import VirtualClock
from tq.sim.delayed_sync import DelayedSync
from tq.sim.disk import PowerLoss, SimDisk
from tq.sim.event_loop import EventLoop
from tq.sim.host import SyncedEntries
from tq.sim.random import SeededRandom

ELECTION_MS = (200, 400)
HEARTBEAT_MS = 50
TURNS_AT_ONCE = 50  # Stops a node that is always busy from freezing simulated time
TAKE_BYTES = 4096
PART_BYTES = 2048  # Snapshot chunk size


# Message prefix: the sender's incarnation and admission index, and the receiver's incarnation
_STAMP_BYTES = 2 * limits.ID_BYTES + 8


class StateSource:
    """A snapshot source that contains a member's applied entries. Without a ``tag``, its digest precedes the data."""

    def __init__(self, applied: list[Entry], tag: bytes | None) -> None:
        state = cbor.dumps([[entry.index, entry.term, entry.data] for entry in applied])
        digest = new_digest()
        digest.update(state)
        self._data = state if tag is None else state + digest.digest()
        self.id = SnapshotId(applied[-1].index, applied[-1].term, len(self._data), tag or digest.digest())

    def read(self, receiver: object, offset: int, count: int) -> bytes:
        return self._data[offset : offset + count]

    def keep(self, receiver: object) -> None:
        pass


def decode_state(data: bytes) -> list[Entry]:
    return [Entry(index, term, payload) for index, term, payload in cbor.loads_entry(data)]


class Member:
    """A simulated Raft member, with its disk, clock and process.

    Attributes:
        node: The running node, or None while it is down.
        applied: The entries passed to the state machine, starting at index 1.
        checkpointed: The number of applied entries that survive a crash.
        paused: Whether the process is stopped, as by SIGSTOP. Time passes and messages accumulate.
        is_lost: Whether the machine is permanently lost.
        rate_permille: The speed of its clock.
        sync_ms: The range of sync durations, or None for instant inline syncs.
        install_ms: How long installing a snapshot takes.
        apply_ms: How long applying an entry takes. If this is not 0, the next process uses the broker's ``PassRunner``.
        sends_trailer: Whether its snapshots end with their digest.
        failures: The errors that stopped the node.
        address: Its network address. This is its name, unless an older disk with that name is also running.
        label: Its name and disk generation.
        incarnation: The identity of its disk.
        admitted_index: The index of the entry that admits it, or None if that is not known yet.
        known_incarnations: The members' incarnations, as provided to it before it has a log.
    """

    def __init__(self, name: str, random: SeededRandom, generation: int = 0) -> None:
        self.name = self.address = name
        self.label = name + "'" * generation
        self.generation = generation
        self.incarnation = sha256(self.label.encode()).digest()[: limits.ID_BYTES]
        self.admitted_index: int | None = 0
        self.known_incarnations: dict[str, bytes] = {}
        self.random = random
        self.disk = SimDisk()
        self.clock = VirtualClock()
        self.rate_permille = 1000
        self._passed = 0  # Time elapsed on this member's clock, in microseconds
        self.node: Node | None = None
        self.start_count = 0
        self.applied: list[Entry] = []
        self.checkpointed = 0
        self.paused = self.is_lost = False
        self.mailbox: list[tuple[str, bytes | None]] = []  # None means that the sender's process exited
        self.sync_ms: tuple[int, int] | None = None
        self.late: DelayedSync | None = None
        self.sync_due_ms: int | None = None
        self.wake_ms = 0
        self.synced_entries = SyncedEntries()
        self.failures: list[TqError] = []
        self.install_ms = self.apply_ms = 0
        self.sends_trailer = True
        self.install_due_ms: int | None = None
        self.passes: PassRunner | None = None
        self.is_serving = False  # The `PassRunner` has reported the leader's role.
        self.busy_ms = 0  # How far its clock is ahead because of work. It handles nothing until that time has passed.

    def work(self, duration_ms: int) -> None:
        self.clock.advance_ms(duration_ms)
        self.busy_ms += duration_ms

    def pass_time(self, true_ms: int) -> None:
        worked_ms = min(self.busy_ms, true_ms)
        self.busy_ms, true_ms = self.busy_ms - worked_ms, true_ms - worked_ms
        before_ms, self._passed = self._passed // 1000, self._passed + true_ms * self.rate_permille
        self.clock.advance_ms(self._passed // 1000 - before_ms)

    def take_state(self, state: list[Entry]) -> None:
        """Durably replace the store's contents with ``state``."""
        self.applied, self.checkpointed = state, len(state)

    @property
    def process_label(self) -> str:
        return f"{self.label}/{self.start_count}"


class SimGroup(EventLoop):
    """A simulated Raft group.

    Args:
        size: The number of voters.
        segment_bytes: The journal segment size.
        ready_ms: How long a new member must keep up before it votes.
        expected: The errors that may stop a node. Any other error ends the run.

    Attributes:
        keep_bytes: How much compacted log each node retains after its next start.
        part_bytes: The size of a snapshot part after a node's next start.
        situations: How often each rare situation of a recovery has occurred.
        installations: The number of snapshots installed by running nodes.
        old: The members whose disks were replaced. Their processes can still be restarted.
    """

    def __init__(
        self,
        seed: int,
        size: int,
        *,
        segment_bytes: int = 4096,
        ready_ms: int = limits.FOLLOWER_READY_MS,
        expected: tuple[type[TqError], ...] = (),
    ) -> None:
        super().__init__()
        self.seed = seed
        self.random = SeededRandom(seed)
        self._exit_notices: list[tuple[int, str, str]] = []  # Process exit notices: (due time, recipient, exited peer)
        self.network = MessageNetwork(self.random.fork())
        self.members = {f"n{number}": Member(f"n{number}", self.random.fork()) for number in range(1, size + 1)}
        self.leaders = ElectionChecker()
        self.logs = LogMatchingChecker()
        self.committed = CommitChecker()
        self.lists = MembershipChecker(self.logs, self.committed)
        self.requests = RequestChecker()
        self.trusted = True  # Whether synced data is guaranteed to survive
        self.keep_bytes = 0
        self.part_bytes = PART_BYTES
        self.situations: Counter[str] = Counter()
        self.old: list[Member] = []
        self._founders = list(self.members)
        records = {name: MemberRecord(member.incarnation, 0) for name, member in self.members.items()}
        self._formed = MembershipList(0, tuple(self._founders), records)
        for member in self.members.values():
            member.known_incarnations = {other.name: other.incarnation for other in self.members.values()}
        self.installations = 0
        self._segment_bytes = segment_bytes
        self._ready_ms = ready_ms
        self._expected = expected

    def start_all(self) -> None:
        for name in self.members:
            self.start(name)

    # ---- processes ----------------------------------------------------------------------------------

    def start(self, name: str) -> bool:
        """Start a member. Return False if it loses power during startup."""
        return self._start_member(self.members[name])

    def _start_member(self, member: Member) -> bool:
        assert member.node is None
        if member.admitted_index is None or member.is_lost:
            return False
        try:
            self._start(member)
        except PowerLoss:
            member.disk.power_loss(self.random)
            return False
        return True

    def _start(self, member: Member) -> None:
        member.start_count += 1
        member.applied = member.applied[: member.checkpointed]
        member.mailbox = []
        pending = find_pending_id(member.disk)
        if pending is not None and member.checkpointed < pending.index:
            member.take_state(decode_state(b"".join(read_verified(member.disk, pending))))
        member.late = None if member.sync_ms is None else DelayedSync()
        member.sync_due_ms = None
        sync: SyncStrategy = member.late or InlineSync(member.clock)
        joins = member.name not in self._founders or member.generation > 0
        peers = list(self.members) if joins else self._founders
        member.node = Node(
            node_id=member.name,
            peers=[other for other in peers if other != member.name],
            is_joiner=joins,
            disk=member.disk,
            clock=member.clock,
            random=member.random.fork(),
            sync=sync,
            applied_index=member.checkpointed,
            election_ms=ELECTION_MS,
            heartbeat_ms=HEARTBEAT_MS,
            segment_bytes=self._segment_bytes,
            tail_bytes_max=2_000,
            keep_bytes=self.keep_bytes,
            part_bytes=self.part_bytes,
            initial_members=member.known_incarnations,
            ready_ms=self._ready_ms,
        )
        self.logs.forget(member.label)
        member.wake_ms, member.install_due_ms, member.is_serving = self.now_ms, None, False
        member.passes = self._new_pass_runner(member, member.node) if member.apply_ms else None

    def _new_pass_runner(self, member: Member, node: Node) -> PassRunner:
        def on_committed(entries: list[Entry]) -> None:
            self._watch(member, node)
            self._apply(member, node, entries)
            member.work(member.apply_ms * len(entries))

        def on_role(is_leader: bool) -> None:
            member.is_serving = is_leader
            if is_leader and (not member.applied or member.applied[-1].term != node.term):
                raise InvariantViolation(f"{member.process_label} serves before it has applied the earlier terms")

        return PassRunner(node, lambda: None, on_committed, on_role, lambda reads: self._finish_reads(member, reads))

    def join(self, name: str) -> None:
        """Start a node with an empty disk. It votes once the group has added it."""
        member = self.members[name] = Member(name, self.random.fork())
        member.known_incarnations = {other.name: other.incarnation for other in self.members.values()}
        self.start(name)

    def provision(self, name: str) -> None:
        """Create a node with an empty disk. It starts once the group has admitted it."""
        generation = sum(old.name == name for old in self.old)
        member = self.members[name] = Member(name, self.random.fork(), generation)
        member.admitted_index = None

    def remove(self, name: str) -> bool:
        """Ask the leader to remove ``name``, and return whether it has left. Safe to repeat."""
        leader = self.leader()
        if leader is None or self.members[leader].paused:
            return False
        node = self.node(leader)
        record = node.membership.records.get(name)
        if record is None:
            return not node.has_pending_membership and node.membership.list_index <= node.commit_queue.commit_index
        left = [voter for voter in node.membership.voters if voter != name]
        here = [voter for voter in left if voter in self.members and self.members[voter].node is not None]
        # A broker would reject the removal otherwise
        if record.state is not MemberState.LEAVING and len(here) > len(left) // 2:
            self._propose_change(leader, lambda node: node.remove_member(name))
        return False

    def cancel_removal(self, name: str) -> bool:
        """Ask the leader to cancel the removal of ``name``. Return True if it has already been removed."""
        leader, since = self.leader(), self.members[name].admitted_index
        if leader is None or self.members[leader].paused:
            return False
        node = self.node(leader)
        record = node.membership.records.get(name)
        if record is not None and record.state is MemberState.LEAVING:
            self._propose_change(leader, lambda node: node.cancel_removal(name))
        is_decided = not node.has_pending_membership and node.membership.list_index <= node.commit_queue.commit_index
        return record is None and is_decided and since is not None and node.commit_queue.commit_index >= since

    def move(self, name: str, address: str) -> None:
        """Ask the leader to record a new address for ``name``."""
        leader = self.leader()
        if leader is not None and name in self.node(leader).membership.records:
            self._propose_change(leader, lambda node: node.update_addresses({name: (address,)}))

    def member_records(self) -> Mapping[str, MemberRecord]:
        """Return the leader's member records, or none if there is no leader."""
        leader = self.leader()
        return {} if leader is None else self.node(leader).membership.records

    def retire(self, name: str) -> None:
        """Stop a removed member. Its disk can still be started again later."""
        if self.members[name].node is not None:
            self.kill(name)
        member = self.members.pop(name)
        member.address = f"{member.label}~"
        self.old.append(member)

    def _propose_change(self, leader: str, change: Callable[[Node], tuple[int, int]]) -> None:
        try:
            term, index = change(self.node(leader))
        except NotLeader, Backpressure, InvalidRequest:
            return
        self.requests.on_proposal(term, index, b"")
        self.members[leader].wake_ms = self.now_ms

    # ---- disk loss and replacement --------------------------------------------------------------------

    def lose_machine(self, name: str) -> None:
        """Stop a member permanently."""
        if self.members[name].node is not None:
            self.kill(name)
        self.members[name].is_lost = True

    def lose_disk(self, name: str) -> None:
        """Give a member an empty disk. It restarts once the group has admitted the new disk."""
        lost = self.members[name]
        if lost.node is not None:
            self.kill(name)
        lost.address = f"{lost.label}~"
        self.old.append(lost)
        member = self.members[name] = Member(name, self.random.fork(), lost.generation + 1)
        member.rate_permille, member.sync_ms = lost.rate_permille, lost.sync_ms
        member.install_ms, member.apply_ms = lost.install_ms, lost.apply_ms
        member.admitted_index = None

    @property
    def unadmitted(self) -> list[str]:
        """The members with a new disk that have not been notified of its admission."""
        return [name for name, member in self.members.items() if member.admitted_index is None]

    def admit(self, name: str) -> bool:
        """Ask the leader to admit the new or replacement disk of ``name``. Safe to repeat.

        Return whether the disk is admitted and the member has started.
        """
        member, leader = self.members[name], self.leader()
        if leader is None or leader == name or self.members[leader].paused:
            return False
        node = self.node(leader)
        record = node.membership.records.get(name)
        if record is None or record.incarnation != member.incarnation:
            if name in node.membership.members:
                self._propose_change(leader, lambda node: node.replace_voter(name, member.incarnation))
            else:
                self._propose_change(leader, lambda node: node.add_member(name, member.incarnation, (member.label,)))
            return False
        if node.commit_queue.commit_index < record.index:
            return False
        member.admitted_index = record.index
        member.known_incarnations = {
            other: other_record.incarnation for other, other_record in node.membership.records.items()
        }
        self.start(name)
        return True

    def start_old(self, member: Member) -> None:
        """Start a node from a lost disk, alongside the node that replaced it."""
        self._start_member(member)

    def stop_old(self, member: Member) -> None:
        self._kill_member(member)

    def _all_members(self) -> list[Member]:
        return [*self.members.values(), *self.old]

    def _send(self, sender: Member, to: str, message: bytes) -> None:
        """Send to a process named ``to`` that the sender accepts. The handshake identifies each side to the other."""
        node = sender.node
        assert node is not None
        targets = [member for member in self._all_members() if member.name == to and self._accepts_peer(sender, member)]
        running = [member for member in targets if member.node is not None] or targets
        if running:
            target = running[self.random.below(len(running))] if len(running) > 1 else running[0]
            assert sender.admitted_index is not None
            stamp = sender.incarnation + sender.admitted_index.to_bytes(8) + target.incarnation
            self.network.send(self.now_ms, sender.address, target.address, stamp + message)

    def _accepts_peer(self, member: Member, peer: Member) -> bool:
        if peer.admitted_index is None or member.node is None:
            return False
        return member.node.check_incarnation(peer.name, peer.incarnation, peer.admitted_index) is None

    def _deliver(self, to: str, sender: str, message: bytes) -> None:
        by_incarnation = {member.incarnation: member for member in self._all_members()}
        member = by_incarnation[message[_STAMP_BYTES - limits.ID_BYTES : _STAMP_BYTES]]
        if member.node is not None and member.address == to:
            member.mailbox.append((by_incarnation[message[: limits.ID_BYTES]].name, message))

    def kill(self, name: str) -> None:
        """Kill the process, keeping everything that it wrote. Reachable peers are notified of the exit."""
        member = self.members[name]
        self._kill_member(member)
        for other in self.live():
            if not self.network.is_cut(member.address, other.address) and not self.network.is_cut(
                other.address, member.address
            ):
                self.notify_exit(other.name, name, self.network.delay_ms[1] + 1 + self.random.below(3))

    def notify_exit(self, to: str, peer: str, in_ms: int = 0) -> None:
        """Notify ``to`` that the process of ``peer`` exited, whether or not it did."""
        self._exit_notices.append((self.now_ms + in_ms, to, peer))

    def _kill_member(self, member: Member) -> None:
        self._end(member)
        member.disk.crash()

    def power_loss(self, name: str) -> None:
        """Cut a member's power. Unsynced writes may be lost."""
        self._lose_power(self.members[name])

    def _lose_power(self, member: Member) -> None:
        self._end(member)
        member.disk.power_loss(self.random)

    def _end(self, member: Member) -> None:
        if member.node is not None:
            member.synced_entries.update(member.node.journal)
        member.node = None
        member.paused = False
        self.requests.on_process_exit(member.process_label)

    def live(self) -> list[Member]:
        return [member for member in self.members.values() if member.node is not None]

    def node(self, name: str) -> Node:
        node = self.members[name].node
        assert node is not None, f"{name} is down"
        return node

    # ---- client operations --------------------------------------------------------------------------

    def leader(self) -> str | None:
        """Return the running leader with the highest term, if any."""
        leading = [member for member in self.live() if member.node is not None and member.node.is_leader]
        return max(leading, key=lambda member: member.node.term if member.node else 0).name if leading else None

    def propose(self, name: str, data: bytes) -> tuple[int, int]:
        """Propose ``data`` at ``name``, and return its term and index. May raise NotLeader or Backpressure."""
        term, index = self.node(name).propose(data)
        self.requests.on_proposal(term, index, data)
        self.members[name].wake_ms = self.now_ms
        return term, index

    def change_voters(self, name: str, voters: list[str]) -> tuple[int, int]:
        """Propose new voters, and return the term and index. May raise NotLeader, Backpressure or InvalidRequest."""
        added = [voter for voter in voters if voter not in self.node(name).membership.voters]
        incarnation = self.members[added[0]].incarnation if added and added[0] in self.members else None
        term, index = self.node(name).change_voters(voters, incarnation)
        self.requests.on_proposal(term, index, b"")  # Membership entries are delivered as empty entries
        self.members[name].wake_ms = self.now_ms
        return term, index

    def read_index(self, name: str) -> int:
        """Raises NotLeader."""
        ticket = self.node(name).start_read()
        self.requests.on_read_started(self.members[name].process_label, ticket, self.committed.last_index)
        self.members[name].wake_ms = self.now_ms
        return ticket

    # ---- time -----------------------------------------------------------------------------------------

    def elect(self, within_ms: int = 5_000) -> str:
        self.run_until(lambda: self.leader() is not None, within_ms, "a leader")
        leader = self.leader()
        assert leader is not None
        return leader

    def commit(self, data: bytes, within_ms: int = 5_000) -> int:
        """Commit ``data`` through the leader, retrying if the entry is lost. Return its index."""
        end_ms = self.now_ms + within_ms
        while True:
            leader = self.elect(within_ms)
            try:
                term, index = self.propose(leader, data)
            except NotLeader:
                continue
            except Backpressure:
                self.run(10)
                continue
            place = (term, index, data)
            self.run_until(
                lambda place=place, leader=leader: self._is_committed(*place) or self._gave_up(leader, place[0]),  # type: ignore[misc]
                max(1, end_ms - self.now_ms),
                f"{data!r} committed",
            )
            if self._is_committed(term, index, data):
                return index

    def _is_committed(self, term: int, index: int, data: bytes) -> bool:
        entry = self.committed.entries.get(index)
        return entry is not None and (entry.term, entry.data) == (term, data)

    def _gave_up(self, leader: str, term: int) -> bool:
        node = self.members[leader].node
        return node is None or not node.is_leader or node.term != term

    def _due_ms(self) -> int | None:
        due = [at_ms for at_ms, _to, _peer in self._exit_notices]
        for member in self._all_members():
            if member.node is not None and not member.paused:
                if member.busy_ms:
                    due.append(self.now_ms + member.busy_ms)
                else:
                    due += [at for at in (member.wake_ms, member.sync_due_ms, member.install_due_ms) if at is not None]
        arrival = self.network.next_due_ms()
        if arrival is not None:
            due.append(arrival)
        return min(due, default=None)

    def _pass_time(self, for_ms: int) -> None:
        for member in self._all_members():
            member.pass_time(for_ms)

    def step(self) -> None:
        """Process every event that is due."""
        for to, sender, message in self.network.take_due(self.now_ms):
            self._deliver(to, sender, message)
        if self._exit_notices:
            self._deliver_exit_notices()
        for member in self._all_members():
            if member.node is not None and not member.paused and not member.busy_ms:
                self._serve(member)

    def _deliver_exit_notices(self) -> None:
        ends, self._exit_notices = self._exit_notices, []
        for end in ends:
            at_ms, to, peer = end
            if at_ms > self.now_ms:
                self._exit_notices.append(end)
            elif to in self.members and self.members[to].node is not None:
                self.members[to].mailbox.append((peer, None))

    def _serve(self, member: Member) -> None:
        try:
            is_synced = member.sync_due_ms is not None and member.sync_due_ms <= self.now_ms
            if is_synced and member.late is not None:
                member.sync_due_ms = None
                member.late.run()
            is_installed = member.install_due_ms is not None and member.install_due_ms <= self.now_ms
            if member.mailbox or is_synced or is_installed or member.wake_ms <= self.now_ms:
                self._turn(member)
        except PowerLoss:
            self._lose_power(member)
        except self._expected as error:
            member.failures.append(error)
            self._kill_member(member)

    def _turn(self, member: Member) -> None:
        node = member.node
        assert node is not None
        mailbox, member.mailbox = member.mailbox, []
        for sender, message in mailbox:
            if message is None:
                node.on_peer_exit(sender)
            else:
                self._receive(node, sender, message)
            self._watch(member, node)
        node.send = lambda to, message: self._send(member, to, message)
        for _ in range(TURNS_AT_ONCE):
            if member.passes is None:
                node.turn()
            else:
                self._run_pass(member, node, member.passes)
            self._watch(member, node)
            wait_ms = (member.passes or node).wait_ms()
            if wait_ms > 0 or member.busy_ms:
                break
        if member.late is not None and member.late.in_flight and member.sync_due_ms is None:
            assert member.sync_ms is not None
            low, high = member.sync_ms
            member.sync_due_ms = self.now_ms + low + member.random.below(high - low + 1)
        member.wake_ms = self.now_ms + max(1, wait_ms)

    def _run_pass(self, member: Member, node: Node, passes: PassRunner) -> None:
        was_serving = member.is_serving
        passes.run_once()
        if not was_serving and member.busy_ms > DELIVERY_S_MAX * 1000 + member.apply_ms:
            raise InvariantViolation(f"{member.process_label} applied a backlog for {member.busy_ms} ms in one pass")
        if member.busy_ms and node.backlog_since_s is not None:
            self.situations["backlog in turns"] += 1

    def _receive(self, node: Node, sender: str, message: bytes) -> None:
        """Deliver a message, unless the sender's incarnation would be rejected by the receiver."""
        incarnation, admitted_index = message[: limits.ID_BYTES], int.from_bytes(message[limits.ID_BYTES :][:8])
        if node.check_incarnation(sender, incarnation, admitted_index) is None:
            was_complete = node.incoming_snapshot.complete_id is not None
            node.receive(sender, message[_STAMP_BYTES:], incarnation)
            if not was_complete and node.incoming_snapshot.complete_id is not None:
                is_continued = isinstance(decode(message[_STAMP_BYTES:]), ContinuedPart)
                self.situations["snapshot finished by a former leader"] += is_continued

    # ---- the watch ------------------------------------------------------------------------------------

    def _watch(self, member: Member, node: Node) -> None:
        journal = node.journal
        self.logs.check_log(member.label, journal)
        self.lists.check_log(
            member.label, journal, leads_term=node.leader_term, committed_index=node.commit_queue.commit_index
        )
        member.synced_entries.update(journal)
        if node.leader_term and self.leaders.record_leader(member.label, node.leader_term):
            self.committed.check_new_leader(member.label, node.leader_term, journal)
            self.situations["elected while installing"] += node.commit_queue.pending_snapshot is not None
            self.situations["elected beside an installation"] += any(
                other is not member and other.install_due_ms is not None for other in self.live()
            )
        self._advance_installation(member, node)
        if node.wants_snapshot and len(member.applied) >= journal.base_index:
            tag = member.random.bytes(TAG_BYTES) if member.sends_trailer else None
            node.offer_snapshot(StateSource(member.applied, tag))
        if member.passes is None:
            while entries := node.commit_queue.take(TAKE_BYTES):
                self._apply(member, node, entries)
            self._finish_reads(member, node.reads.take())
            node.take_role_changes()

    def _apply(self, member: Member, node: Node, entries: list[Entry]) -> None:
        for entry in entries:
            if entry.index != len(member.applied) + 1:
                raise InvariantViolation(
                    f"{member.process_label} was given {entry}, but it has applied {len(member.applied)}"
                )
            member.applied.append(entry)
            if self.committed.record_commit(member.label, entry) and self.trusted and entry.index > 1:
                self._check_majority(node, entry)

    def _finish_reads(self, member: Member, reads: list[ReadResult]) -> None:
        for read in reads:
            self.requests.on_read_finished(member.process_label, read)

    def _advance_installation(self, member: Member, node: Node) -> None:
        if node.commit_queue.pending_snapshot is None:
            member.install_due_ms = None
            return
        if member.install_due_ms is None:
            member.install_due_ms = self.now_ms + member.install_ms
        if member.install_due_ms <= self.now_ms:
            member.install_due_ms = None
            self._install(member, node)

    def _install(self, member: Member, node: Node) -> None:
        installation = node.commit_queue.pending_snapshot
        assert installation is not None
        file = member.disk.open(installation.path)
        state = decode_state(file.read(0, file.size()))
        if state[-1].index != installation.index:
            raise InvariantViolation(
                f"{member.process_label}: a snapshot of {state[-1].index} is called one of {installation.index}"
            )
        for entry in state:
            self.committed.record_commit(member.label, entry)
        member.take_state(state)
        self.installations += 1
        self.logs.forget(member.label)
        node.commit_queue.on_snapshot_installed()

    def _check_majority(self, node: Node, entry: Entry) -> None:
        """Check that a quorum stores ``entry``.

        The previous voters also count, because the last membership change may have followed the commit.
        """
        listed = node.journal.membership.current
        before = listed
        while (
            before is not None and listed is not None and before.voters == listed.voters
        ):  # Two membership entries can have the same voters
            before = node.journal.membership.at(before.index - 1)
        lists = [voters or self._formed for voters in (listed, before)]
        holders, size = max(
            ((self._holders_of(entry, voters), len(voters.voters)) for voters in lists),
            key=lambda candidate: len(candidate[0]) / candidate[1],
        )
        self.committed.check_quorum(entry, holders, size)

    def _holders_of(self, entry: Entry, voters: MembershipList) -> list[str]:
        holders = {member.name: member for member in self.members.values() if member.synced_entries.has(entry)}
        counted = {member.incarnation for member in self._all_members() if member.synced_entries.has(entry)}
        return [
            id
            for id in voters.voters
            if (voters.records[id].incarnation in counted if voters.records else id in holders)
        ]

    def _holders(self, entry: Entry) -> list[str]:
        return [name for name, member in self.members.items() if member.synced_entries.has(entry)]

    def checkpoint(self, name: str, *, compact: bool = False) -> None:
        """Mark the applied entries of ``name`` as durable, and optionally compact its log."""
        member = self.members[name]
        member.checkpointed = len(member.applied)
        if compact and member.node is not None and member.node.commit_queue.pending_snapshot is None:
            try:
                member.node.compact(member.checkpointed)
            except PowerLoss:
                self.power_loss(name)

    # ---- the end --------------------------------------------------------------------------------------

    def heal(self) -> None:
        """Clear all faults, so that every member is running and can reach every other."""
        self.network.heal()
        self.network.loss_permille = self.network.duplicate_permille = 0
        self.network.delay_ms = (1, 3)
        for member in self.old:
            member.paused = False
            member.disk.stop_at(None)
        for member in self.members.values():
            member.paused = False
            member.disk.stop_at(None)
            if member.node is None:
                self.start(member.name)

    def finish(self, within_ms: int = 20_000) -> None:
        """Clear all faults, check that the group makes progress and converges, and validate its responses."""
        self.heal()
        for name in self.unadmitted:
            for member in self.old:
                # An old disk that is not yet replaced may be the leader, so an operator stops it first
                self._kill_member(member)
            self.run_until(lambda name=name: self.admit(name), within_ms, f"{name} admitted")  # type: ignore[misc]
        index = self.commit(b"the last one", within_ms)
        leader = self.leader()
        assert leader is not None
        voters = [self.members[name] for name in self.node(leader).membership.voters]
        self.run_until(lambda: all(len(voter.applied) >= index for voter in voters), within_ms, "all have applied all")
        if any(member.applied[:index] != voters[0].applied[:index] for member in voters):
            raise InvariantViolation("the members have applied different entries")
        leader = self.leader()
        self.requests.check(
            self.committed.entries, {self.members[leader].process_label} if leader is not None else set()
        )
