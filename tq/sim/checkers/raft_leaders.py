"""Checks Raft's election safety property: each term has at most one leader."""

from tq.sim.checkers.violation import InvariantViolation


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
