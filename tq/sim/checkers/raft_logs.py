"""Log matching: entries of the same index and term are the same, and so is everything before them, on all nodes."""

from __future__ import annotations

from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import is_membership_entry
from tq.sim.checkers.violation import InvariantViolation


class LogMatchingChecker:
    """Each entry is looked at once a node. (index, term) determines the payload and the term of the entry before; from
    that, all before it follows.

    Attributes:
        lists: (index, term) of the entries that have a list of members.
    """

    def __init__(self) -> None:
        self.membership_entries: set[tuple[int, int]] = set()
        self._entries: dict[tuple[int, int], tuple[int, bytes]] = {}
        self._terms: dict[str, dict[int, int]] = {}  # node, index, term: what was looked at

    def check_log(self, node_id: str, journal: Journal) -> None:
        terms = self._terms.setdefault(node_id, {})
        index = journal.last_index
        if terms.get(index) == journal.last_term:
            return
        while index > journal.base_index and terms.get(index) != journal.term_at(index):
            index -= 1
        for news in range(index + 1, journal.last_index + 1):
            term, payload = journal.term_at(news), journal.read_payload(news)
            fact = (journal.term_at(news - 1), payload)
            known = self._entries.setdefault((news, term), fact)
            if known != fact:
                raise InvariantViolation(
                    f"{node_id}: entry {news} of term {term} is {fact}, elsewhere {known} (term before, payload)"
                )
            if term < fact[0]:
                raise InvariantViolation(f"{node_id}: entry {news} of term {term} follows one of term {fact[0]}")
            if is_membership_entry(payload):
                self.membership_entries.add((news, term))
            terms[news] = term

    def forget(self, node_id: str) -> None:
        """It starts anew: look at all of it again."""
        self._terms.pop(node_id, None)
