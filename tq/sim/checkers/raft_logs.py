"""Checks Raft's log matching property: logs that share an index and term are identical up to that entry."""

from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import is_membership_entry
from tq.sim.checkers.violation import InvariantViolation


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
