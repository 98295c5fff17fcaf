"""The follower's side of AppendEntries, which compares the leader's entries with the journal before trusting them.

- ``match_index`` is the last index up to which this log is known to equal the leader's. It starts at the commit index,
  because every leader has all committed entries. It increases only through Raft's consistency check on the previous
  index and term. **No entry above it is treated as committed**, whatever commit index the leader sends.
- An entry that is already present with the same index and term is left unchanged, so a late or duplicate append removes
  nothing. Only a conflict truncates the log. A conflict at or below a committed or matched entry violates Raft's
  guarantees and stops the node.
- A rejection includes ``match_index``, so the leader finds the right position in one round trip.
- An acknowledgement covers only entries that are **synced** together with the term. A keepalive is sent immediately
  with the index that is synced so far, and another acknowledgement follows the sync.
- Truncation must wait for a sync in progress. The append is deferred until then, and a later append replaces it.
"""

from tq.errors import DataDamaged, InternalError
from tq.raft.log.damage_messages import KEEP_DIRECTORY_ADVICE, REBUILD_COMMAND
from tq.raft.log.journal import Journal
from tq.raft.messages import Ack, Append, Lost, Reject


class Follower:
    """A follower's replication state for the most recent leader.

    Attributes:
        leader_id, term: that leader and its term, or None and 0 if no leader has made contact.
        leader_commit: the highest commit index that the leader has sent. It only shows how far behind this node is.
        first_leader_commit: the first commit index that the leader sent after it appeared or after a silence, or None.
        deferred_append: a conflicting append that is waiting for a sync to finish.
    """

    def __init__(self, journal: Journal, keepalive_s: float) -> None:
        self.leader_id: str | None = None
        self.term = 0
        self._journal = journal
        self._keepalive_s = keepalive_s  # The longest time for which appends may go without a response.
        self._reset(0)

    def _reset(self, commit_index: int) -> None:
        """Reset the state for a new leader."""
        self.match_index = commit_index  # This log is known to equal the leader's up to this index.
        self.leader_commit = commit_index
        self.first_leader_commit: int | None = None
        self.deferred_append: Append | None = None
        self._last_response_s = float("-inf")
        self._read_round = 0  # The leader's latest heartbeat round for linearizable reads. Responses echo it.
        self._append_sequence = 0  # The number of the latest accepted append. Acknowledgements echo it.
        self._acked_index = 0  # The log index in the last acknowledgement.
        self._has_unacked_append = False  # Whether another acknowledgement must follow the next disk sync.

    def on_leader_contact(self, leader_id: str, term: int, commit_index: int, *, is_after_silence: bool) -> None:
        """Record a message from the leader of ``term``, and reset the replication state if the term is new.

        This node counts as caught up once it reaches ``first_leader_commit``, the first commit index that the leader
        sent. If the leader had been silent for a while (``is_after_silence``), that target is outdated. It is then
        cleared, and the next append sets it again.

        Raises:
            InternalError: the term already has a different leader.
        """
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
        """Return the index that this follower must apply before it counts as caught up, or None if that is unknown.

        The target is the commit index that the leader reported when it first made contact. A new leader's commit index
        may be too low until an entry of its own term is committed. The result is therefore None until then, and is
        never below the first entry of the leader's term.
        """
        if self.first_leader_commit is None or self._journal.term_at(commit_index) != self.term:
            return None
        return max(self.first_leader_commit, self._journal.last_term_start_index)

    def check_lost_entries(self, peer: str, message: Lost) -> None:
        """Raise DataDamaged if the leader reports that this node acknowledged entries that it no longer has."""
        if (self.leader_id, self.term) == (peer, message.term) and self.match_index < message.index:
            raise DataDamaged(
                f"this node has lost log entries: it acknowledged entry {message.index} to {peer}, the leader of term "
                f"{message.term}, but its log matches only up to entry {self.match_index}. Either its disk falsely "
                "reports syncs, or its data directory is an older copy. The node is stopping, and the other nodes "
                f"continue without it. Give it a reliable disk and run {REBUILD_COMMAND} on it. {KEEP_DIRECTORY_ADVICE}"
            )

    def handle_append(self, message: Append, commit_index: int, wall_ms: int, now_s: float) -> Ack | Reject | None:
        """Validate an append of the current term, and write its new entries to the journal.

        The response is a rejection if the log lacks the preceding entry. Conflicting entries are truncated, but if a
        disk sync is in progress, the message is deferred until it ends. An acknowledgement is sent immediately only if
        it has news for the leader (newly synced entries, or a new heartbeat round for linearizable reads) or a
        keepalive is due.

        Return the response to send immediately, or None. ``take_due_ack`` returns the acknowledgement that follows the
        sync.

        Raises:
            InternalError: the leader's log conflicts with a committed or matched entry.
        """
        journal = self._journal
        is_new_round = message.round > self._read_round
        self._read_round = max(self._read_round, message.round)
        # `commit_index` is this node's own. Committed entries match the log of every leader.
        self.match_index = max(self.match_index, commit_index)
        self.leader_commit = max(self.leader_commit, message.commit_index)
        if self.first_leader_commit is None:
            self.first_leader_commit = message.commit_index
        if not self._has_prev_entry(message):
            self._last_response_s = now_s
            return Reject(self.term, message.sequence, self._read_round, wall_ms, message.prev_index, self.match_index)
        first_new_index = self._find_first_new_index(message)
        message_last_index = message.prev_index + len(message.entries)
        # If the first new entry's index is already in use, the log conflicts with the leader's from there on.
        has_conflict = first_new_index <= message_last_index and first_new_index <= journal.last_index
        if has_conflict:
            if journal.is_syncing:
                self.deferred_append = message
                return self._build_ack(wall_ms, now_s)
            journal.truncate_from(first_new_index)
        for index in range(first_new_index, message_last_index + 1):
            term, payload = message.entries[index - message.prev_index - 1]
            if term > self.term:
                raise InternalError(f"the leader of term {self.term} sent an entry of term {term}")
            journal.append(payload, index, term)
        self.match_index = max(self.match_index, message_last_index)
        self._append_sequence = max(self._append_sequence, message.sequence)
        self._has_unacked_append = True
        durable_index = self._durable_match_index()
        # No sync will follow for entries that are already on disk, so resent entries are acknowledged immediately.
        are_entries_synced = message.entries and durable_index >= self.match_index
        has_news_for_leader = is_new_round or durable_index > self._acked_index or are_entries_synced
        if has_news_for_leader or now_s - self._last_response_s >= self._keepalive_s:
            return self._build_ack(wall_ms, now_s)
        return None

    def has_entry(self, index: int, term: int) -> bool:
        """Return whether the log already contains the last entry of a snapshot, and if so advance ``match_index`` to
        it.

        By the Log Matching Property, the log then also contains all earlier entries. ``match_index`` cannot answer the
        question, because it may refer to a leader of an earlier term than the snapshot's.
        """
        journal = self._journal
        if index <= journal.base_index:
            return True
        if index > journal.last_index or journal.term_at(index) != term:
            return False
        self.match_index = max(self.match_index, index)
        return True

    def take_due_ack(self, wall_ms: int, now_s: float) -> Ack | None:
        """Return an acknowledgement if more entries have been synced since the last one, or else None."""
        if self._has_unacked_append and self._durable_match_index() > self._acked_index:
            return self._build_ack(wall_ms, now_s)
        return None

    def _build_ack(self, wall_ms: int, now_s: float) -> Ack:
        """Return an acknowledgement of the synced entries, and record that it was sent."""
        self._last_response_s = now_s
        self._acked_index = self._durable_match_index()
        self._has_unacked_append = self._acked_index < self.match_index
        return Ack(self.term, self._append_sequence, self._read_round, wall_ms, self._acked_index)

    def _durable_match_index(self) -> int:
        """Return the highest log index that this node may acknowledge to the leader.

        An acknowledged entry must match the leader's log and be synced to disk. The leader's term must be synced too,
        so the result is 0 until it is.
        """
        journal = self._journal
        return min(self.match_index, journal.durable_index) if journal.durable_term >= self.term else 0

    def _has_prev_entry(self, message: Append) -> bool:
        """Run Raft's consistency check: return whether the log has the entry that precedes the message's entries.

        An entry that was removed by compaction is committed, so it counts as present. A term mismatch at or below
        ``match_index`` raises InternalError, because that part of the log is already known to match the leader's.
        """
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
            f"{self.term}, although entries up to {self.match_index} were already committed or matched. "
            f"{KEEP_DIRECTORY_ADVICE}"
        )

    def _find_first_new_index(self, message: Append) -> int:
        """Return the index of the message's first entry that is missing from the log or conflicts with it.

        If there is none, return the index after the message's last entry. Compacted entries count as present.
        """
        journal = self._journal
        for index, (term, _payload) in enumerate(message.entries, message.prev_index + 1):
            if index > journal.last_index:
                return index
            if index >= journal.base_index and journal.term_at(index) != term:
                if index <= self.match_index:
                    raise self._build_conflict_error(index, term)
                return index
        return message.prev_index + len(message.entries) + 1
