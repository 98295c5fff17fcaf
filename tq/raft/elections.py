"""Election timers and vote counting. PySyncObj's own timers never fire.

- **Timeout.** A new random timeout is chosen from ``election_ms`` when the timer expires, when the node votes, and when
  a new leader appears. Each message from the leader restarts the timer with the same timeout.
- **Slow disks.** An election waits for the candidate's sync and then for the voters'. If syncs are slow, a node that
  votes therefore extends its timeout. Otherwise, every election would time out.
- **PreVote.** When the timer expires, the node first asks whether a majority would vote for it, without increasing any
  term. It starts an election only if they would. A partitioned node therefore returns with an unchanged term.
- **Leader stickiness.** The leader, and any node that received a message from it within the minimum timeout, rejects
  prevotes and votes and ignores their terms. Elections for a leadership transfer are exempt.
- **Fast failover.** When the leader's process exits, its connections close and its port refuses new ones
  (``transport/tcp.py``). A node that detects this drops stickiness and does not wait for its timer. The remaining
  voters request prevotes in separate time slots, in the order of their names, so that they do not split the vote. A
  delay before the first slot lets all of them detect the exit. A node that grants a prevote skips its own slot. A node
  that rejects the only other candidate's outdated log campaigns immediately. After the minimum timeout, the random
  timers take over again.
- **Fast failover is only a hint**, and safety does not depend on it. A false alarm costs one PreVote round, which every
  node in contact with the leader rejects. A connection that breaks and is reestablished does not trigger it, and any
  message from the leader cancels it. A machine that is powered off gives no such signal, so the timer applies.
- **Votes and prevotes are sets of node ids** for one term and round, because PySyncObj would count a duplicate twice.

A log is at least as up to date as another if its last term is higher, or is equal and the log is at least as long.

Rejected alternatives:

- A short random timeout after the leader exits. Two of three nodes collide too often, and then wait for the full
  timeout.
- Treating a lost connection as the signal. A router that drops all connections would depose a healthy leader.
"""

from tq import limits
from tq.raft.log.journal import Journal
from tq.raft.messages import RequestVote, Vote
from tq.system import Random

VoteMessage = tuple[str, RequestVote | Vote]

FIRST_SLOT_DELAY_PERMILLE = 50
"""The delay between detecting the leader's exit and the first slot, in thousandths of the minimum election timeout."""
SLOT_PERMILLE = 125
"""The length of one node's slot, in thousandths of the minimum election timeout. It should be enough to win an
election.
"""
ELECTION_SYNCS = 3
"""The syncs that an election waits for: one that is in progress, the candidate's, and a voter's."""


class ElectionState:
    """One node's election timer, and the prevotes and votes that the node has collected.

    Attributes:
        deadline_s: when the election timer expires.
        round: the number of the latest PreVote round. It is never reset.
        started_count: the number of elections that this node has started.
        sync_s: how long this node's last sync took.
    """

    def __init__(self, voters: int, random: Random, election_ms: tuple[int, int], now_s: float) -> None:
        self._quorum = voters // 2 + 1
        self._random = random
        self._election_ms = election_ms  # The minimum and maximum election timeout.
        self._leader_contact_s = float("-inf")  # When the leader's last message arrived.
        self._prevotes: set[str] | None = None  # The nodes that granted a prevote, or None outside a PreVote round.
        self._votes: set[str] | None = None  # The nodes that voted for this one, or None outside an election.
        self._has_leader_exited = False
        self._fast_failover_end_s = float("-inf")
        self._fast_failover_interval_s = 0.0  # The time between two campaigns of this node during a fast failover.
        self._timeout_s = 0.0  # The current random election timeout.
        self.round = 0
        self.started_count = 0
        self.deadline_s = 0.0
        self.sync_s = 0.0
        self.restart_timer(now_s)

    def set_voters(self, count: int, now_s: float) -> None:
        """Set the number of voters, and abandon any election in progress."""
        self._quorum = count // 2 + 1
        self.end_election()
        self.restart_timer(now_s)

    def restart_timer(self, now_s: float) -> None:
        """Restart the election timer with a new random timeout, which also ends any fast failover."""
        if self._quorum == 1:
            return  # a single voter elects itself without a timer
        min_ms, max_ms = self._election_ms
        self._fast_failover_end_s = float("-inf")
        self._timeout_s = (min_ms + self._random.below(max_ms - min_ms + 1)) / 1000
        self.deadline_s = now_s + self._timeout_s

    def on_voted(self, now_s: float) -> None:
        """Restart the timer because this node has voted, with extra time if syncs take much of the timeout."""
        self.restart_timer(now_s)
        syncs_s = ELECTION_SYNCS * min(self.sync_s, limits.SYNC_STALL_MS / 1000)
        self.deadline_s += max(0.0, syncs_s - self._election_ms[0] / 2000)

    def on_leader_contact(self, now_s: float) -> None:
        """Restart the election timer, and abandon any election, because the leader has made contact.

        A follower that was already in regular contact with the leader reuses its timeout. A node that was campaigning,
        or had lost the leader, chooses a new random timeout.
        """
        if (
            self._prevotes is not None
            or self._votes is not None
            or self._has_leader_exited
            or not self.has_live_leader(now_s)
        ):
            self._has_leader_exited = False
            self._prevotes = self._votes = None
            self.restart_timer(now_s)
        else:
            self.deadline_s = now_s + self._timeout_s
        self._leader_contact_s = now_s

    def forget_leader(self) -> None:
        """Stop treating the previous leader as live, so that this node grants prevotes and votes again."""
        self._leader_contact_s = float("-inf")

    def on_leader_exit(self, slot: int, slot_count: int, now_s: float) -> None:
        """Make the election timer expire early, because the leader's process has exited.

        To avoid a split vote, the ``slot_count`` remaining voters campaign in consecutive time slots, and ``slot`` is
        this node's position among them. The slots repeat until the minimum election timeout has passed.

        Further calls have no effect until a leader makes contact.
        """
        if self._has_leader_exited:
            return
        self._has_leader_exited = True
        self.forget_leader()
        min_timeout_s = self._election_ms[0] / 1000
        slot_s = min_timeout_s * SLOT_PERMILLE / 1000
        self._fast_failover_interval_s = slot_count * slot_s
        self._fast_failover_end_s = now_s + min_timeout_s
        self.deadline_s = now_s + min_timeout_s * FIRST_SLOT_DELAY_PERMILLE / 1000 + slot * slot_s

    def has_live_leader(self, now_s: float) -> bool:
        """Return whether the leader has made contact within the minimum election timeout."""
        return now_s - self._leader_contact_s < self._election_ms[0] / 1000

    # ---- prevotes ----------------------------------------------------------------------------------

    def schedule_next_attempt(self, now_s: float) -> None:
        """Set the election timer after it has expired."""
        if now_s < self._fast_failover_end_s:  # The next attempt is this node's next time slot.
            self.deadline_s = now_s + self._fast_failover_interval_s
        else:
            self.restart_timer(now_s)
        self.forget_leader()

    def start_prevote(self, own_id: str, now_s: float) -> int:
        """Start a PreVote round with this node's own prevote, and return the number of the round.

        The election timer is set for the next attempt, in case this round fails.
        """
        self.schedule_next_attempt(now_s)
        self.round += 1
        self._prevotes, self._votes = {own_id}, None
        return self.round

    def count_prevote(self, peer: str, round_: int) -> bool:
        """Count a granted prevote. Return True if it completes a majority, which ends the round."""
        if self._prevotes is None or round_ != self.round:
            return False
        self._prevotes.add(peer)
        if len(self._prevotes) < self._quorum:
            return False
        self._prevotes = None
        return True

    def on_prevote_granted(self, now_s: float) -> None:
        """Skip this node's slot in a fast failover, because the prevote's recipient may be starting an election."""
        if now_s < self._fast_failover_end_s:
            self.deadline_s = max(self.deadline_s, now_s + self._fast_failover_interval_s)

    def on_outdated_candidate(self, now_s: float) -> None:
        """Campaign now during a fast failover, if the only other remaining voter cannot win because it lacks entries.

        That is common, because the leader delays the entries of a trailing voter. In a larger cluster, the candidate
        could still win with other votes, so the slots remain in force.
        """
        if self._quorum == 2 and now_s < self._fast_failover_end_s:
            self.deadline_s = min(self.deadline_s, now_s)

    # ---- votes -------------------------------------------------------------------------------------

    def start_election(self, own_id: str, now_s: float) -> None:
        """Start counting votes for a new term, beginning with this node's own vote."""
        self.started_count += 1
        self._prevotes, self._votes = None, {own_id}
        self.on_voted(now_s)

    def count_vote(self, peer: str) -> bool:
        """Count a vote of the current term. Return False if it is a duplicate or the election has ended."""
        if self._votes is None or peer in self._votes:
            return False
        self._votes.add(peer)
        return True

    def end_election(self) -> None:
        """Stop counting votes and prevotes, because this node has won or has entered another term."""
        self._prevotes = self._votes = None


class UnsyncedVotes:
    """Outgoing votes and vote requests that are held until this node's vote is synced.

    A node that forgot its vote in a crash could vote twice, which could elect two leaders in one term. Held messages
    are dropped when the term changes.
    """

    def __init__(self, own_id: str, journal: Journal) -> None:
        self._own_id = own_id
        self._journal = journal
        self._held: list[VoteMessage] = []

    def is_vote_synced(self, term: int, vote: str) -> bool:
        """Return whether the disk durably records that this node voted for the node ``vote`` in ``term``."""
        return (self._journal.durable_term, self._journal.durable_vote) == (term, vote)

    def hold(self, messages: list[VoteMessage]) -> None:
        """Replace the held messages. A node votes only once per term, so earlier ones are obsolete."""
        self._held = messages

    def release(self, term: int) -> list[VoteMessage]:
        """Remove and return the held (peer, message) pairs that may now be sent.

        A vote or a vote request must not be sent until this node has synced its vote to disk. A Vote message needs the
        stored vote to be for the recipient. A vote request needs the stored vote to be for this node. Messages from any
        term other than ``term`` are obsolete and are dropped.
        """
        if not self._held:
            return []
        current = [(peer, message) for peer, message in self._held if message.term == term]
        ready = [
            (peer, message)
            for peer, message in current
            if self.is_vote_synced(term, peer if isinstance(message, Vote) else self._own_id)
        ]
        self._held = [held for held in current if held not in ready]
        return ready
