"""A harness in which the test plays the peers of one real Raft node."""

from typing import Any, TypeVar

from tq.raft import messages
from tq.raft.log.sync import InlineSync
from tq.raft.messages import Ack, Append, Message, PreVote, PreVoteReply, Reject, RequestVote, Vote
from tq.raft.node import Node
from tq.raft.pysyncobj_adapter import Role
from tq.sim.clock import VirtualClock
from tq.sim.disk import SimDisk
from tq.sim.random import SeededRandom

M = TypeVar("M", bound=Message)
ELECTION_MS = (600, 1_200)
HEARTBEAT_S = 0.15


class ManualClock(VirtualClock):
    """A manually advanced clock with sub-millisecond precision."""

    now_s = 10.0

    def monotonic_s(self) -> float:
        return self.now_s


class ScriptedPeers:
    """The node n1 with scripted peers n2, n3 and so on. Time advances only in ``wait``."""

    def __init__(
        self,
        *,
        size: int = 3,
        disk: SimDisk | None = None,
        floor: int = 0,
        seed: int = 1,
        segment_bytes: int = 1 << 20,
        **options: Any,
    ) -> None:
        self.disk = disk or SimDisk()
        self.peers = [f"n{number}" for number in range(2, size + 1)]
        self.clock = clock = ManualClock()
        self.node = Node(
            node_id="n1",
            peers=self.peers,
            disk=self.disk,
            clock=clock,
            random=SeededRandom(seed),
            sync=InlineSync(clock),
            applied_index=floor,
            election_ms=ELECTION_MS,
            heartbeat_ms=150,
            segment_bytes=segment_bytes,
            tail_bytes_max=1 << 20,
            **options,
        )
        self.journal = self.node.journal

    @property
    def now_s(self) -> float:
        return self.clock.now_s

    @now_s.setter
    def now_s(self, now_s: float) -> None:
        self.clock.now_s = now_s

    # ---- input -------------------------------------------------------------------------------------

    def receive(self, peer: str, *incoming: Message) -> None:
        """Deliver messages from the data directory that the node lists for ``peer``, if any."""
        record = self.node.membership.records.get(peer)
        for message in incoming:
            self.node.receive(peer, messages.encode(message), record.incarnation if record else None)

    def sync(self) -> None:
        self.journal.sync()
        self.node.on_synced()

    def tick(self) -> None:
        self.node.tick()

    def wait(self, for_s: float) -> None:
        self.now_s += for_s
        self.tick()

    # ---- output ------------------------------------------------------------------------------------

    def sent(self) -> list[tuple[str, Message]]:
        return [(peer, messages.decode(data)) for peer, data in self.node.take_messages()]

    def sent_of_type(self, kind: type[M]) -> list[tuple[str, M]]:
        return [(peer, message) for peer, message in self.sent() if isinstance(message, kind)]

    def only_sent(self, kind: type[M]) -> M:
        """Return the only message that was sent."""
        [(_, message)] = self.sent()
        assert isinstance(message, kind), message
        return message

    # ---- scenarios ---------------------------------------------------------------------------------

    def replicate(self, *terms: int, leader: str = "n2", term: int = 1, commit: int = 1) -> None:
        """Have ``leader`` append entries with the given ``terms`` to the end of the log."""
        entries = tuple((entry_term, payload(self.journal.last_index + 1 + at)) for at, entry_term in enumerate(terms))
        self.receive(leader, append(term, self.journal.last_index, self.journal.last_term, entries, commit=commit))

    def start_prevote(self) -> PreVote:
        """Let the election timeout expire."""
        self.wait(ELECTION_MS[1] / 1000 + 0.001)
        questions = self.sent_of_type(PreVote)
        assert [peer for peer, _ in questions] == self.peers
        return questions[0][1]

    def campaign(self) -> RequestVote:
        """Advance until the node has synced its own vote and sent its vote requests."""
        question = self.start_prevote()
        for peer in self.peers[: len(self.peers) // 2]:
            self.receive(peer, PreVoteReply(question.term, question.round, True))
        assert self.syncobj_role == Role.CANDIDATE
        assert self.sent() == []
        self.sync()
        requests = self.sent_of_type(RequestVote)
        assert [peer for peer, _ in requests] == self.peers
        return requests[0][1]

    def win_election(self) -> int:
        """Win an election and return the term. The term's first entry is appended but not synced."""
        term = self.campaign().term
        for peer in self.peers[: len(self.peers) // 2]:
            self.receive(peer, Vote(term))
        assert self.syncobj_role == Role.LEADER
        return term

    def become_leader(self) -> int:
        """Win an election, commit the term's first entry and discard the sent messages."""
        term = self.win_election()
        self.sync()
        for peer in self.peers:
            self.receive(peer, ack(term, self.journal.last_index))
        self.tick()
        assert self.node.role is Role.LEADER
        self.sent()
        self.node.take_role_changes()
        return term

    def propose(self, *datas: bytes) -> None:
        """Propose, append and send entries without syncing them."""
        for data in datas:
            self.node.propose(data)
        self.tick()

    @property
    def syncobj_role(self) -> Role:
        return self.node._syncobj.role

    @property
    def log(self) -> list[int]:
        """Return the terms of the entries from index 2 on."""
        return [self.journal.term_at(index) for index in range(2, self.journal.last_index + 1)]


def payload(index: int) -> bytes:
    return b"\x01entry %d" % index


def make_entries(first: int, *terms: int) -> tuple[tuple[int, bytes], ...]:
    return tuple((term, payload(first + at)) for at, term in enumerate(terms))


def append(
    term: int,
    prev_index: int,
    prev_term: int,
    entries: tuple[tuple[int, bytes], ...] = (),
    *,
    commit: int = 1,
    sequence: int = 1,
    round_: int = 0,
) -> Append:
    return Append(term, sequence, round_, 0, prev_index, prev_term, commit, entries)


def ack(term: int, matched: int, *, sequence: int = 1, round_: int = 0) -> Ack:
    return Ack(term, sequence, round_, 0, matched)


def reject(term: int, matched: int, *, sequence: int, prev: int) -> Reject:
    return Reject(term, sequence, 0, 0, prev, matched)
