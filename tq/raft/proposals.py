"""The leader's bounded queue of uncommitted proposals.

A proposer learns the outcome from the committed entry at the returned index, or from a role change.
"""

from collections import deque
from itertools import groupby

from tq import limits
from tq.errors import Backpressure, InvalidRequest
from tq.raft.log.journal import Journal
from tq.raft.log.voter_lists import is_membership_entry

_MEMBERSHIP_ENTRY_BYTES = limits.KIB * limits.RAFT_VOTERS_MAX  # A generous estimate of a membership entry's size.


class ProposalQueue:
    """The proposals that are queued or are in the log but uncommitted.

    Attributes:
        queued: the payloads to append in the next ticks, in order.
    """

    def __init__(self, journal: Journal) -> None:
        self.queued: list[bytes] = []
        self._journal = journal
        self._uncommitted: deque[tuple[int, int]] = deque()  # (index, bytes) of each queued or uncommitted proposal
        self._uncommitted_bytes = 0

    @property
    def has_membership(self) -> bool:
        """Whether a membership entry is queued for the next tick."""
        return any(map(is_membership_entry, self.queued))

    @property
    def is_full(self) -> bool:
        """Whether so many proposals are uncommitted that a log entry for a membership change might be rejected.

        The leader then postpones the change.
        """
        return (
            len(self._uncommitted) >= limits.RAFT_PROPOSALS_MAX
            or self._uncommitted_bytes + _MEMBERSHIP_ENTRY_BYTES > limits.RAFT_PROPOSALS_BYTES_MAX
        )

    def add(self, term: int, payload: bytes) -> tuple[int, int]:
        """Queue a payload for the log, and return the (term, index) that its entry will have.

        The type byte does not count against the size limits. Raises Backpressure or InvalidRequest without queuing
        anything.
        """
        size = len(payload) - 1
        if not 1 <= size <= limits.ENTRY_BYTES_MAX:
            raise InvalidRequest.of("entry", f"{size} bytes", f"it must have 1 to {limits.ENTRY_BYTES_MAX} bytes")
        if (
            len(self._uncommitted) >= limits.RAFT_PROPOSALS_MAX
            or self._uncommitted_bytes + size > limits.RAFT_PROPOSALS_BYTES_MAX
        ):
            raise Backpressure(
                "the leader is overloaded: too many log entries are waiting to be committed. Retry shortly",
                retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
            )
        self.queued.append(payload)
        index = self._journal.last_index + len(self.queued)
        self._uncommitted.append((index, size))
        self._uncommitted_bytes += size
        return term, index

    def take_run(self) -> tuple[list[bytes], bool]:
        """Remove the first queued payloads that are of one kind. Return them, and whether they are membership lists.

        They count against the limits until they are committed.
        """
        is_membership, run = next(groupby(self.queued, is_membership_entry))
        payloads = list(run)
        del self.queued[: len(payloads)]
        return payloads, is_membership

    def on_committed(self, committed_index: int) -> None:
        """Release the capacity of the proposals that are now committed."""
        while self._uncommitted and self._uncommitted[0][0] <= committed_index:
            self._uncommitted_bytes -= self._uncommitted.popleft()[1]

    def clear(self) -> None:
        """Forget all proposals after losing leadership. Queued ones are dropped, but those in the log may still be
        committed.
        """
        self._uncommitted.clear()
        self._uncommitted_bytes = 0
        self.queued = []
