"""How this node comes to campaign, and what it answers to those that do. The rules and their sets are in elections.py;
here they meet SyncObj, the log and the wire.

Rules
- The timer that runs out asks for prevotes; a majority of them, or the leader's TimeoutNow, begins a campaign.
- SyncObj's own vote requests are taken out of its hands, and leave when the vote for ourselves is synced.
- A vote that SyncObj gives leaves when it is synced. One that comes counts once, in the term of its making.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import assert_never

from tq.errors import InternalError
from tq.raft.elections import ElectionState, UnsyncedVotes, VoteMessage
from tq.raft.log.journal import Journal
from tq.raft.membership.changes import Membership
from tq.raft.messages import Message, PreVote, PreVoteReply, RequestVote, TimeoutNow, Vote
from tq.raft.pysyncobj_adapter import Role, SyncObjAdapter


class Candidate:
    """
    Args:
        known_leader: who leads the present term, if it is another node and was heard.
        send: queues a message.

    Attributes:
        leader_missed: the timer ran out or the leader's process ended, and no leader was heard since.
    """

    def __init__(
        self, node_id: str, journal: Journal, voting: Membership, elections: ElectionState, *, core: SyncObjAdapter,
        known_leader: Callable[[], str | None], send: Callable[[str, Message], None],
    ) -> None:  # fmt: skip
        self.is_leader_missing = False
        self._node_id = node_id
        self._journal = journal
        self._membership = voting
        self._elections = elections
        self._syncobj = core
        self._known_leader = known_leader
        self._send = send
        self._unsynced_votes = UnsyncedVotes(node_id, journal)

    def has_live_leader(self, now_s: float) -> bool:
        """Whether a leader is alive as far as this node knows: then nobody is helped to depose it."""
        return self._syncobj.role is Role.LEADER or self._elections.has_live_leader(now_s)

    def handle_message(
        self, peer: str, message: PreVote | PreVoteReply | RequestVote | Vote | TimeoutNow, now_s: float
    ) -> None:
        """``message`` is of the present term, or of a kind for which that does not matter."""
        core = self._syncobj
        match message:
            case PreVote():
                granted = message.term >= core.term and not self.has_live_leader(now_s) and self._is_up_to_date(message)
                if granted:
                    self._elections.on_prevote_granted(now_s)
                self._send(peer, PreVoteReply(core.term, message.round, granted))
            case PreVoteReply():
                if not message.granted or core.role is Role.LEADER:
                    return
                if self._elections.count_prevote(peer, message.round):
                    self.start_election(now_s, transfer=False)
            case RequestVote():
                if message.transfer or not self.has_live_leader(now_s):
                    core.feed_vote_request(peer, message.term, message.last_index, message.last_term, now_s)
            case Vote():
                if (
                    core.role is Role.CANDIDATE
                    and self._unsynced_votes.is_vote_synced(core.term, self._node_id)
                    and self._elections.count_vote(peer)
                ):
                    core.feed_vote(peer, now_s)
            case TimeoutNow():
                if core.role is Role.FOLLOWER and self._known_leader() == peer:
                    self.start_election(now_s, transfer=True)
            case _:
                assert_never(message)

    def request_prevotes(self, now_s: float) -> None:
        """The timer ran out."""
        self.is_leader_missing = True
        round_ = self._elections.start_prevote(self._node_id, now_s)
        journal = self._journal
        question = PreVote(self._syncobj.term, round_, journal.last_index, journal.last_term)
        for peer in self._membership.peers:
            self._send(peer, question)

    def on_leader_exit(self, now_s: float) -> None:
        """The process of the leader that this node follows ended."""
        self.is_leader_missing = True
        leader, voters = self._known_leader(), self._membership.voters
        places = [voter for voter in voters if voter != leader]
        if self._node_id in places:
            self._elections.on_leader_exit(places.index(self._node_id), len(places), now_s)
        else:
            self._elections.forget_leader()

    def start_election(self, now_s: float, *, transfer: bool) -> None:
        """``transfer``: the leader asked for it, so nobody is to protect that one."""
        core, journal, peers = self._syncobj, self._journal, self._membership.peers
        self._elections.start_election(self._node_id, now_s)
        last_index, last_term = journal.last_index, journal.last_term
        core.campaign(now_s)
        if core.role is not Role.CANDIDATE:
            raise InternalError("PySyncObj did not become a candidate when asked to start an election")
        asked = [peer for peer, message in core.outbox if message["type"] == "request_vote"]
        core.outbox[:] = [sent for sent in core.outbox if sent[1]["type"] != "request_vote"]
        if sorted(asked) != peers:
            raise InternalError(f"PySyncObj requested votes from {sorted(asked)}, expected {peers}")
        self._unsynced_votes.hold([(peer, RequestVote(core.term, last_index, last_term, transfer)) for peer in peers])

    def on_vote_granted(self, peer: str, term: int, now_s: float) -> None:
        """SyncObj gave its vote in ``term``."""
        self._elections.restart_timer(now_s)
        self._unsynced_votes.hold([(peer, Vote(term))])

    def release_synced_votes(self, term: int) -> list[VoteMessage]:
        """Votes, and requests for them, that may leave now."""
        return self._unsynced_votes.release(term)

    def _is_up_to_date(self, message: PreVote) -> bool:
        return (message.last_term, message.last_index) >= (self._journal.last_term, self._journal.last_index)
