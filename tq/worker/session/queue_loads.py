"""Describes how a worker's slots are divided among its queues, so that the leader can share them.

This applies only if the user has not ordered the queues. ``broker/leader/queue_shares.py`` has the rule.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from tq.model.queue_loads import QueueLoad
from tq.worker.attempts.prefetch import RATE_WINDOW_MS
from tq.worker.attempts.tracker import AttemptTracker

SHORT_QUEUE_MS: Final = 1_000  # A queue has short tasks if one has finished this recently.


class QueueLoads:
    """Measures the load of each queue.

    Attributes:
        is_supported: False if the connected cluster has rejected a claim with loads.
    """

    def __init__(self, queues: list[str], attempts: AttemptTracker) -> None:
        self.is_supported = True
        self._queues = dict.fromkeys(queues)  # The queue that was served longest ago is first.
        self._attempts = attempts

    def measure(self, now_ms: int) -> dict[str, QueueLoad]:
        """Return the load of each queue, beginning with the queue that was served longest ago."""
        attempts = self._attempts
        short = {queue for queue, at_ms in attempts.last_short_task_ms.items() if now_ms - at_ms < SHORT_QUEUE_MS}
        slots = Counter(
            attempt.context.queue
            for attempt in attempts.list_occupants()
            if attempt.context.queue not in short or now_ms - attempt.started_ms >= RATE_WINDOW_MS
        )
        slots.update(queue for queue in attempts.prefetch.list_queues() if queue not in short)
        return {queue: QueueLoad(slots[queue], queue in short) for queue in self._queues}

    def record_served(self, queue: str) -> None:
        if queue in self._queues:
            self._queues[queue] = self._queues.pop(queue)
