"""Tracks which of a node's log entries are synced and would survive a power loss, for the Raft checkers."""

from tq.raft.commit_queue import Entry
from tq.raft.log.journal import Journal


class SyncedEntries:
    """The synced entries of one node. Like the disk, this object outlives the node's processes."""

    def __init__(self) -> None:
        self._terms: dict[int, int] = {}  # by index
        self._last_index = 0  # The highest index in _terms

    def update(self, journal: Journal) -> None:
        """Read the journal's durable entries. Call this after anything that may have synced or truncated the log.

        Entries that were truncated are forgotten. The terms of new entries are recorded from the end of the log
        backwards, until an entry matches what is already recorded.
        """
        terms, durable_index = self._terms, journal.durable_index
        for index in range(durable_index + 1, self._last_index + 1):
            terms.pop(index, None)
        self._last_index = index = durable_index
        while index > journal.base_index and terms.get(index) != (term := journal.term_at(index)):
            terms[index] = term
            index -= 1

    def has(self, entry: Entry) -> bool:
        return self._terms.get(entry.index) == entry.term
