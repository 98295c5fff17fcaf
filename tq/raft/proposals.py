"""The leader's proposals that are not in the log yet.

A proposer learns the outcome from the committed entry at the returned index, or from a role change. It also limits the
number of its entries in flight (``broker/leader/pipeline.py``).
"""

from itertools import groupby

from tq import limits
from tq.errors import InvalidRequest
from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import is_membership_entry


class ProposalQueue:
    """The payloads to append in the next ticks, which are in ``queued``."""

    def __init__(self, journal: Journal) -> None:
        self.queued: list[bytes] = []
        self._journal = journal

    @property
    def has_membership(self) -> bool:
        return any(map(is_membership_entry, self.queued))

    def add(self, term: int, payload: bytes) -> tuple[int, int]:
        """Queue a payload for the log, and return the (term, index) that its entry will have. Raises InvalidRequest."""
        size = len(payload) - 1  # The type byte does not count.
        if not 1 <= size <= limits.ENTRY_BYTES_MAX:
            raise InvalidRequest.of("entry", f"{size} bytes", f"it must have 1 to {limits.ENTRY_BYTES_MAX} bytes")
        self.queued.append(payload)
        return term, self._journal.last_index + len(self.queued)

    def take_run(self) -> tuple[list[bytes], bool]:
        """Remove the first payloads that are of one kind. Return them, and whether they are membership lists."""
        is_membership, run = next(groupby(self.queued, is_membership_entry))
        payloads = list(run)
        del self.queued[: len(payloads)]
        return payloads, is_membership
