"""Checks that committed entries are identical on all nodes, are never lost, and exist on every later leader."""

from collections.abc import Iterable

from tq.raft.commit_queue import Entry
from tq.raft.log.journal import Journal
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
