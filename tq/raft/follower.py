"""A follower's append: what a leader sent is matched against the journal before anything is believed of it.

Theory
- ``matched_index``: up to it this log is as the leader of ``term`` has it. It begins at the commit index, because a
  leader holds all that was committed, and rises only by comparison: the entry before those sent has the index and
  term that the leader says. **Nothing above it is taken for committed**, whatever commit index the leader names.
- An entry that is here already (same index, same term) is left alone: a late or repeated append removes nothing.
  Only a conflict cuts, from there on. A conflict at or below what is committed or was matched breaks Raft's promise:
  the node stops.
- A rejection names ``matched_index``, so one round trip finds the place.
- An acknowledgement says what is **synced**, with the term synced too. A sign of life goes out at once and says what
  is synced so far; another follows the sync.
- A cut waits for a sync that runs. The append is held until then; a later one takes its place.
"""

from __future__ import annotations

from tq.errors import DataDamaged, InternalError
from tq.raft.log.damage_messages import KEEP_DIRECTORY_ADVICE, REBUILD_COMMAND
from tq.raft.log.journal import Journal
from tq.raft.messages import Ack, Append, Lost, Reject


class Follower:
    """The last leader that was heard, as its follower sees it.

    Attributes:
        leader_id, term: whose, and which; None and 0: no leader was heard yet.
        told_index: the highest commit index that the leader named: how far others are. Nothing is committed by it.
        first_told_index: the one that it named first, or first after a silence; None: it has named none since.
    """

    def __init__(self, journal: Journal, life_s: float) -> None:
        self.leader_id: str | None = None
        self.term = 0
        self._journal = journal
        self._keepalive_s = life_s
        self._reset(0)

    def _reset(self, commit_index: int) -> None:
        self.match_index = commit_index
        self.leader_commit = commit_index
        self.first_leader_commit: int | None = None
        self.deferred_append: Append | None = None
        self._last_response_s = float("-inf")
        self._round = 0
        self._sequence = 0
        self._acked_index = 0
        self._owes_ack = False

    def on_leader_contact(self, leader_id: str, term: int, commit_index: int, *, is_after_silence: bool) -> None:
        """``leader_id`` leads ``term``. is_anew: none was heard for a while."""
        if self.term != term:
            self.leader_id, self.term = leader_id, term
            self._reset(commit_index)
        elif self.leader_id != leader_id:
            raise InternalError(
                f"election safety violated: both {leader_id} and {self.leader_id} are leaders of term {term}"
            )
        elif is_after_silence:
            self.first_leader_commit = None

    def get_catch_up_index(self, commit_index: int) -> int | None:
        """Who has applied this has all that was committed when the leader was heard first, or again. None: that is not
        known; a new leader knows what is committed by its own first entry."""
        if self.first_leader_commit is None or self._journal.term_at(commit_index) != self.term:
            return None
        return max(self.first_leader_commit, self._journal.last_term_start_index)

    def check_lost_entries(self, peer: str, message: Lost) -> None:
        """Raises DataDamaged: the leader was told of entries that are not here."""
        if (self.leader_id, self.term) == (peer, message.term) and self.match_index < message.index:
            raise DataDamaged(
                f"this node has lost log entries: it acknowledged entry {message.index} to {peer}, the leader of term "
                f"{message.term}, but its log matches only up to entry {self.match_index}. Either its disk falsely "
                "reports syncs, or its data directory is an older copy. The node is stopping, and the other nodes "
                f"continue without it. Give it a reliable disk and run {REBUILD_COMMAND} on it. {KEEP_DIRECTORY_ADVICE}"
            )

    def handle_append(self, message: Append, commit_index: int, wall_ms: int, now_s: float) -> Ack | Reject | None:
        """Take an append of this term. Returns what to answer at once, if anything; see ``ack_due`` too.

        Raises InternalError: the logs contradict each other where they must not.
        """
        journal = self._journal
        fresh = message.round > self._round
        self._round = max(self._round, message.round)
        self.match_index = max(self.match_index, commit_index)
        self.leader_commit = max(self.leader_commit, message.commit_index)
        if self.first_leader_commit is None:
            self.first_leader_commit = message.commit_index
        if not self._has_prev_entry(message):
            self._last_response_s = now_s
            return Reject(
                self.term, message.sequence, self._round, wall_ms, message.prev_index, self.match_index
            )  # fmt: skip
        at = self._find_first_new_index(message)
        if at <= journal.last_index and at <= message.prev_index + len(message.entries):
            if journal.is_syncing:
                self.deferred_append = message
                return self._build_ack(wall_ms, now_s)
            journal.truncate_from(at)
        for number in range(at, message.prev_index + len(message.entries) + 1):
            term, payload = message.entries[number - message.prev_index - 1]
            if term > self.term:
                raise InternalError(f"the leader of term {self.term} sent an entry of term {term}")
            journal.append(payload, number, term)
        self.match_index = max(self.match_index, message.prev_index + len(message.entries))
        self._sequence = max(self._sequence, message.sequence)
        self._owes_ack = True
        durable_index = self._durable_match_index()
        is_news = fresh or durable_index > self._acked_index or (message.entries and durable_index >= self.match_index)
        if is_news or now_s - self._last_response_s >= self._keepalive_s:
            return self._build_ack(wall_ms, now_s)
        return None

    def has_entry(self, index: int, term: int) -> bool:
        """Whether the log has what a snapshot ends with, and so all before it: it is committed."""
        journal = self._journal
        if index <= self.match_index:
            return True
        if index > journal.last_index or journal.term_at(index) != term:
            return False
        self.match_index = index
        return True

    def take_due_ack(self, wall_ms: int, now_s: float) -> Ack | None:
        """What a sync brought, if the leader does not know it."""
        if self._owes_ack and self._durable_match_index() > self._acked_index:
            return self._build_ack(wall_ms, now_s)
        return None

    def _build_ack(self, wall_ms: int, now_s: float) -> Ack:
        self._last_response_s = now_s
        self._acked_index = self._durable_match_index()
        self._owes_ack = self._acked_index < self.match_index
        return Ack(self.term, self._sequence, self._round, wall_ms, self._acked_index)

    def _durable_match_index(self) -> int:
        """What this node can vouch for: in the log as the leader has it, and synced together with the term."""
        journal = self._journal
        return min(self.match_index, journal.durable_index) if journal.durable_term >= self.term else 0

    def _has_prev_entry(self, message: Append) -> bool:
        journal, prev_index = self._journal, message.prev_index
        if prev_index > journal.last_index:
            return False
        if prev_index < journal.base_index or journal.term_at(prev_index) == message.prev_term:
            return True
        if prev_index <= self.match_index:
            raise self._build_conflict_error(prev_index, message.prev_term)
        return False

    def _build_conflict_error(self, index: int, term: int) -> InternalError:
        return InternalError(
            f"this node is stopping because its log contradicts the leader's: entry {index} has term "
            f"{self._journal.term_at(index)} here and term {term} on {self.leader_id}, the leader of term "
            f"{self.term}, although entries up to {self.match_index} were already committed or matched. {KEEP_DIRECTORY_ADVICE}"
        )

    def _find_first_new_index(self, message: Append) -> int:
        """The first index whose entry is not here, or is another one."""
        journal = self._journal
        for number, (term, _payload) in enumerate(message.entries, message.prev_index + 1):
            if number > journal.last_index:
                return number
            if number >= journal.base_index and journal.term_at(number) != term:
                if number <= self.match_index:
                    raise self._build_conflict_error(number, term)
                return number
        return message.prev_index + len(message.entries) + 1
