"""Runs this node's elections and responds to those of other nodes.

``elections.py`` holds the timers and vote counts. This module connects them to PySyncObj, the journal and the network.

- An election timeout starts a PreVote round. A majority of prevotes, or a TimeoutNow from the leader, starts an
  election.
- PySyncObj's own vote requests are discarded. tq sends its requests once the node's vote for itself is synced.
- A vote that PySyncObj grants is sent once it is synced. A received vote counts once, and only in its own term.
- A node that cannot serve clients soon (``Node.is_recovering``) votes, but ignores TimeoutNow. It campaigns only after
  it has rejected a candidate's outdated log, because it may then be the only node that can win.
"""

from collections.abc import Callable
from typing import assert_never

from tq.errors import InternalError
from tq.raft.elections import ElectionState, UnsyncedVotes, VoteMessage
from tq.raft.log.journal import Journal
from tq.raft.membership.changes import Membership
from tq.raft.messages import Message, PreVote, PreVoteReply, RequestVote, TimeoutNow, Vote
from tq.raft.pysyncobj_adapter import Role, SyncObjAdapter


class Candidate:
    """The handler for election messages and election timeouts.

    Args:
        known_leader: returns the leader of the current term, if it is another node that has contacted this one.
        send: queues a message for a peer.
        is_recovering: returns whether this node could not serve clients soon.

    Attributes:
        is_leader_missing: the election timer expired or the leader's process exited, and no leader has made contact
            since.
    """

    def __init__(
        self,
        node_id: str,
        journal: Journal,
        membership: Membership,
        elections: ElectionState,
        *,
        syncobj: SyncObjAdapter,
        known_leader: Callable[[], str | None],
        send: Callable[[str, Message], None],
        is_recovering: Callable[[], bool],
    ) -> None:
        self.is_leader_missing = False
        self._node_id = node_id
        self._journal = journal
        self._membership = membership
        self._elections = elections
        self._syncobj = syncobj
        self._known_leader = known_leader
        self._send = send
        self._is_recovering = is_recovering
        self._has_rejected_log = False  # Whether a candidate has lacked this node's entries since the leader was lost.
        self._unsynced_votes = UnsyncedVotes(node_id, journal)

    def has_live_leader(self, now_s: float) -> bool:
        """Return whether this node is the leader or has recent contact with one. If so, it supports no election."""
        return self._syncobj.role is Role.LEADER or self._elections.has_live_leader(now_s)

    def handle_message(
        self, peer: str, message: PreVote | PreVoteReply | RequestVote | Vote | TimeoutNow, now_s: float
    ) -> None:
        """Respond to a prevote or vote request, count a granted prevote or vote, or obey the leader's TimeoutNow.

        The node has already applied Raft's term rules to the message. While this node has a live leader, it grants
        neither prevotes nor votes, unless that leader requested the election to transfer its leadership. A received
        vote counts only after this node's vote for itself is synced to disk.
        """
        syncobj = self._syncobj
        match message:
            case PreVote():
                granted = (
                    message.term >= syncobj.term and not self.has_live_leader(now_s) and self._is_up_to_date(message)
                )
                if granted:
                    self._elections.on_prevote_granted(now_s)
                elif not self._is_up_to_date(message):
                    self._has_rejected_log = True
                    self._elections.on_outdated_candidate(now_s)
                self._send(peer, PreVoteReply(syncobj.term, message.round, granted))
            case PreVoteReply():
                if not message.granted or syncobj.role is Role.LEADER:
                    return
                if self._elections.count_prevote(peer, message.round):
                    self.start_election(now_s, transfer=False)
            case RequestVote():
                if message.transfer or not self.has_live_leader(now_s):
                    syncobj.feed_vote_request(peer, message.term, message.last_index, message.last_term, now_s)
            case Vote():
                if (
                    syncobj.role is Role.CANDIDATE
                    and self._unsynced_votes.is_vote_synced(syncobj.term, self._node_id)
                    and self._elections.count_vote(peer)
                ):
                    syncobj.feed_vote(peer, now_s)
            case TimeoutNow() if self._is_recovering():
                pass  # The leader abandons its transfer.
            case TimeoutNow():
                if syncobj.role is Role.FOLLOWER and self._known_leader() == peer:
                    self.start_election(now_s, transfer=True)
            case _:
                assert_never(message)

    def request_prevotes(self, now_s: float) -> None:
        """Ask the other voters whether they would vote for this node (PreVote), because its election timer has expired.

        Each round has a number, so that a late reply to an earlier round is not counted.
        """
        self.is_leader_missing = True
        if self._is_recovering() and not self._has_rejected_log:
            self._elections.schedule_next_attempt(now_s)
            return
        round_ = self._elections.start_prevote(self._node_id, now_s)
        journal = self._journal
        request = PreVote(self._syncobj.term, round_, journal.last_index, journal.last_term)
        for peer in self._membership.peers:
            self._send(peer, request)

    def on_leader_contact(self, now_s: float) -> None:
        self.is_leader_missing = self._has_rejected_log = False
        self._elections.on_leader_contact(now_s)

    def on_leader_exit(self, now_s: float) -> None:
        """Schedule an early election, because the leader's process has exited.

        The remaining voters campaign one after another, in the order of the voter list, so that they do not split the
        vote. A node that is not a voter only stops treating the old leader as live.
        """
        self.is_leader_missing = True
        leader, voters = self._known_leader(), self._membership.voters
        successors = [voter for voter in voters if voter != leader]
        if self._node_id in successors:
            self._elections.on_leader_exit(successors.index(self._node_id), len(successors), now_s)
        else:
            self._elections.forget_leader()

    def start_election(self, now_s: float, *, transfer: bool) -> None:
        """Start an election in a new term. The vote requests are held until this node's own vote is synced.

        The PySyncObj library enters the new term. Its own vote requests are discarded and replaced with tq's messages.

        ``transfer`` means that the leader requested the election, so voters grant it even if they have a live leader.
        """
        syncobj, journal, peers = self._syncobj, self._journal, self._membership.peers
        self._elections.start_election(self._node_id, now_s)
        last_index, last_term = journal.last_index, journal.last_term
        syncobj.campaign(now_s)
        if syncobj.role is not Role.CANDIDATE:
            raise InternalError("PySyncObj did not become a candidate when asked to start an election")
        requested_peers = [peer for peer, message in syncobj.outbox if message["type"] == "request_vote"]
        syncobj.outbox[:] = [(peer, message) for peer, message in syncobj.outbox if message["type"] != "request_vote"]
        if sorted(requested_peers) != peers:
            raise InternalError(f"PySyncObj requested votes from {sorted(requested_peers)}, expected {peers}")
        self._unsynced_votes.hold(
            [(peer, RequestVote(syncobj.term, last_index, last_term, transfer)) for peer in peers]
        )

    def on_vote_granted(self, peer: str, term: int, now_s: float) -> None:
        """Restart the election timer and queue the reply, after the Raft library (PySyncObj) has voted for ``peer``.

        The reply is sent only once the vote is on disk. Otherwise this node could crash, forget the vote, and vote
        again in the same term.
        """
        self._elections.on_voted(now_s)
        self._unsynced_votes.hold([(peer, Vote(term))])

    def release_synced_votes(self, term: int) -> list[VoteMessage]:
        """Return the held votes and vote requests that may be sent in ``term``, now that this node's vote is synced."""
        return self._unsynced_votes.release(term)

    def _is_up_to_date(self, message: PreVote) -> bool:
        return (message.last_term, message.last_index) >= (self._journal.last_term, self._journal.last_index)
