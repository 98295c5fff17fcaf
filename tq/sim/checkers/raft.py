"""Checks Raft's safety properties.

- Committed entries are identical on all nodes, are never lost, and exist on every later leader.
- Each term has at most one leader.
- Logs that share an index and term are identical up to that entry.
"""

from collections.abc import Iterable

from tq.raft.commit_queue import Entry
from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import is_membership_entry
from tq.sim.checkers.violation import InvariantViolation


class CommitChecker:
    """A checker for Raft's state machine safety and leader completeness properties.

    Attributes:
        entries: The committed entries by index, as first delivered by any node.
        last_index: The highest index in ``entries``.
    """

    def __init__(self) -> None:
        self.entries: dict[int, Entry] = {}
        self.last_index = 0

    def record_commit(self, node_id: str, entry: Entry) -> bool:
        """Check an entry that a node delivered as committed. Returns whether it is the first delivery of that index."""
        existing = self.entries.get(entry.index)
        if existing is None:
            if entry.index != self.last_index + 1:
                raise InvariantViolation(
                    f"{node_id} committed {entry}, but entry {self.last_index + 1} was never committed"
                )
            self.entries[entry.index] = entry
            self.last_index = entry.index
            return True
        if existing != entry:
            raise InvariantViolation(f"{node_id} committed {entry}, which conflicts with the committed {existing}")
        return False

    def check_new_leader(self, node_id: str, term: int, journal: Journal) -> None:
        """Raise ``InvariantViolation`` if the new leader of ``term`` lacks a committed entry.

        By Raft's log matching property, it is sufficient to check the last committed entry.
        """
        last = self.entries.get(self.last_index)
        # Two cases cannot be checked. If the leader's process was paused, its election is noticed late, and a later
        # leader may have committed an entry that this one need not have. An entry below ``base_index`` has been
        # compacted, so its term is unknown.
        if last is None or last.term > term or self.last_index < journal.base_index:
            return
        if last.index > journal.last_index or journal.term_at(last.index) != last.term:
            raise InvariantViolation(
                f"{node_id} became the leader of term {term} without entry {last.index} of term {last.term}, which "
                "is committed"
            )

    def check_quorum(self, entry: Entry, holders: Iterable[str], voters: int) -> None:
        """Check that a majority of the voters had synced an entry to disk when it was first reported as committed.

        ``holders`` are the names of the nodes that had synced the entry, and ``voters`` is the number of voters.
        """
        names = sorted(holders)
        if len(names) <= voters // 2:
            raise InvariantViolation(
                f"entry {entry.index} of term {entry.term} was committed without a quorum: only {names} have synced it"
            )


class ElectionChecker:
    """A checker that records the leader of each term.

    Attributes:
        by_term: The leader's node ID for each term.
    """

    def __init__(self) -> None:
        self.by_term: dict[int, str] = {}

    def record_leader(self, node_id: str, term: int) -> bool:
        """Record that ``node_id`` is the leader of ``term``. Returns whether the term had no known leader before."""
        is_new_term = term not in self.by_term
        leader = self.by_term.setdefault(term, node_id)
        if leader != node_id:
            raise InvariantViolation(f"{leader} and {node_id} are both leaders of term {term}")
        return is_new_term


class LogMatchingChecker:
    """A checker that inspects each entry once per node.

    It checks that (index, term) determines the payload and the previous entry's term. The rest follows by induction.

    Attributes:
        membership_entries: The (index, term) of each entry that contains a membership list.
    """

    def __init__(self) -> None:
        self.membership_entries: set[tuple[int, int]] = set()
        # Maps each (index, term) to the previous entry's term and the payload, as first seen on any node.
        self._entries: dict[tuple[int, int], tuple[int, bytes]] = {}
        self._terms: dict[str, dict[int, int]] = {}  # Node -> index -> term, for checked entries

    def check_log(self, node_id: str, journal: Journal) -> None:
        """Check the entries in a node's journal that are new or were replaced since the last call.

        Raises ``InvariantViolation`` if another node's entry with the same index and term has another payload or
        preceding term.
        """
        terms = self._terms.setdefault(node_id, {})
        index = journal.last_index
        if terms.get(index) == journal.last_term:
            return
        # Go back to the last entry that is unchanged since it was checked.
        while index > journal.base_index and terms.get(index) != journal.term_at(index):
            index -= 1
        for new_index in range(index + 1, journal.last_index + 1):
            term, payload = journal.term_at(new_index), journal.read_payload(new_index)
            actual = (journal.term_at(new_index - 1), payload)
            expected = self._entries.setdefault((new_index, term), actual)
            if expected != actual:
                raise InvariantViolation(
                    f"{node_id}: entry {new_index} of term {term} has (previous term, payload) {actual}, but "
                    f"another log has {expected}"
                )
            if term < actual[0]:
                raise InvariantViolation(
                    f"{node_id}: entry {new_index} of term {term} follows an entry of the higher term {actual[0]}"
                )
            if is_membership_entry(payload):
                self.membership_entries.add((new_index, term))
            terms[new_index] = term

    def forget(self, node_id: str) -> None:
        """Recheck the node's whole log next time, after a restart or a snapshot installation."""
        self._terms.pop(node_id, None)
