"""Checks that a proposal commits at its assigned index or not at all, and that reads see all earlier commits."""

from tq.raft.commit_queue import Entry
from tq.raft.read_index import ReadResult
from tq.sim.checkers.violation import InvariantViolation


class RequestChecker:
    """A checker for the Raft layer's guarantees about proposals and reads.

    Attributes:
        reads_answered: The number of reads that received a response.
    """

    def __init__(self) -> None:
        self._proposed: dict[tuple[int, int], bytes] = {}  # Keyed by (term, index)
        self._reads: dict[tuple[str, int], int] = {}
        self.reads_answered = 0

    def on_proposal(self, term: int, index: int, data: bytes) -> None:
        if (term, index) in self._proposed:
            raise InvariantViolation(f"{data!r} is promised index {index} in term {term}, which another proposal has")
        self._proposed[term, index] = data

    def on_read_started(self, process_label: str, ticket: int, committed_index: int) -> None:
        """Record the start of a read. ``committed_index`` is the highest index that any node has delivered."""
        self._reads[(process_label, ticket)] = committed_index

    def on_read_finished(self, process_label: str, end: ReadResult) -> None:
        committed_index = self._reads.pop((process_label, end.ticket))
        if end.index is None:
            return
        self.reads_answered += 1
        if end.index < committed_index:
            raise InvariantViolation(
                f"{process_label}: a read is answered at {end.index}, but {committed_index} was committed when it came"
            )

    def on_process_exit(self, process_label: str) -> None:
        """Discard the pending reads of a process that died."""
        self._reads = {key: index for key, index in self._reads.items() if key[0] != process_label}

    def check(self, committed: dict[int, Entry], waiting: set[str]) -> None:
        """Run the final checks. ``waiting`` lists the processes that are still leaders and may have pending reads."""
        for (term, index), data in self._proposed.items():
            entry = committed.get(index)
            if entry is not None and entry.term == term and entry.data != data:
                raise InvariantViolation(
                    f"{data!r} was promised index {index} in term {term}, but there stands {entry}"
                )
        hanging = [key for key in self._reads if key[0] not in waiting]
        if hanging:
            raise InvariantViolation(f"reads without an end: {hanging}")
