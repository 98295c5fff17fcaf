"""An estimate of the tasks that are submitted but not applied yet, so that claims can follow them into the log."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from tq.broker.leader.long_poll import QueueAndType
from tq.errors import TqError
from tq.model import task_spec

Submission = list[bytes]
"""The specs of one submission."""


class UpcomingTasks:
    """The submissions in the proposer's queue and in the entries in flight.

    Only the first task of a submission is inspected, and only when a claim is parked. The others are assumed to be like
    it.

    Attributes:
        queued: The submissions that no entry contains yet.
    """

    def __init__(self) -> None:
        self.queued: list[Submission] = []
        # Each entry's index, its submissions that are not counted yet, and the counts of the others.
        self._entries: deque[tuple[int, list[Submission], dict[QueueAndType, int]]] = deque()

    def assign_queued(self, index: int, applied_index: int) -> None:
        """Record that the queued submissions are about to be proposed in the entry ``index``."""
        while self._entries and self._entries[0][0] <= applied_index:
            self._entries.popleft()
        self._entries.append((index, self.queued, {}))
        self.queued = []

    def unclaimed_counts(self, applied_index: int) -> Iterator[dict[QueueAndType, int]]:
        """Yield the number of tasks in each unapplied entry that can start immediately.

        The caller subtracts the tasks for which it proposes claims.
        """
        for index, submissions, counts in self._entries:
            if index > applied_index:
                for specs in submissions:
                    _count_tasks(specs, counts)
                submissions.clear()
                yield counts

    def clear(self) -> None:
        self.queued = []
        self._entries.clear()


def _count_tasks(specs: Submission, counts: dict[QueueAndType, int]) -> None:
    try:
        first = task_spec.parse(specs[0])
    except TqError:
        return  # The state machine rejects the malformed task.
    if not first.delay_ms and first.not_before_ms is None and not first.depends_on:
        counts[first.queue, first.type] = counts.get((first.queue, first.type), 0) + len(specs)
