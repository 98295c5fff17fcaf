"""An estimate of the tasks that are submitted but not applied yet, so that claims can follow them into the log."""

from collections import deque
from collections.abc import Iterator
from typing import Final

from tq.broker.leader.long_poll import QueueAndType
from tq.errors import TqError
from tq.model import task_spec

TEMPLATES_MAX: Final = 256
TEMPLATE_BYTES_MAX: Final = 512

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
        self._lanes: dict[bytes, QueueAndType] = {}  # By template.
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
                    if (lane := self._find_lane(specs[0])) is not None:
                        counts[lane] = counts.get(lane, 0) + len(specs)
                submissions.clear()
                yield counts

    def clear(self) -> None:
        self.queued = []
        self._entries.clear()

    def _find_lane(self, raw: bytes) -> QueueAndType | None:
        """Return a task's queue and type if it can start immediately. Tasks with one template are parsed only once."""
        try:
            template, _payload = task_spec.split_payload(raw) or (b"", b"")
            if template in self._lanes:
                return self._lanes[template]
            spec = task_spec.parse(raw)
        except TqError:
            return None  # The state machine rejects the malformed task.
        if spec.delay_ms or spec.not_before_ms is not None or spec.depends_on:
            return None
        if 0 < len(template) <= TEMPLATE_BYTES_MAX:
            if len(self._lanes) >= TEMPLATES_MAX:
                self._lanes.clear()
            self._lanes[template] = spec.queue, spec.type
        return spec.queue, spec.type
