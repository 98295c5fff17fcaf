"""The formula for the size at which a store levels off. ``tq doctor`` uses it, and the sizing guide explains it."""

from typing import Final

import attrs

from tq import limits

# `python -m tests.tools.sizing` measures these two sizes.
TOMBSTONE_BYTES: Final = 42
IDEMPOTENCY_KEY_BYTES: Final = 98
"""What an idempotency key adds to a tombstone."""


@attrs.frozen
class Retention:
    """The settings of the configuration's ``[retention]`` section."""

    finished_keep_ms: int = limits.FINISHED_KEEP_MS_DEFAULT
    finished_keep_tasks: int = limits.FINISHED_KEEP_TASKS_DEFAULT
    finished_keep_bytes: int = 0
    dead_keep_ms: int = limits.DEAD_KEEP_MS_DEFAULT
    tombstone_keep_ms: int = limits.TOMBSTONE_KEEP_MS_DEFAULT


@attrs.frozen
class Traffic:
    """A constant flow of tasks. The two optional settings are those of a queue that has its own retention.

    Attributes:
        tasks_per_s: The rate of all tasks.
        dead_per_s: The rate of those tasks that become dead.
    """

    tasks_per_s: float
    dead_per_s: float = 0.0
    finished_keep_ms: int | None = None
    dead_keep_ms: int | None = None

    @property
    def finished_per_s(self) -> float:
        return max(0.0, self.tasks_per_s - self.dead_per_s)


@attrs.frozen
class StoreSize:
    """The bytes that retention keeps, by the setting that controls them.

    ``finished`` and ``dead`` follow the cluster's settings, and ``queue_retention`` follows those of individual queues.
    ``key_values`` follows the expiry times that clients choose, such as Celery's ``result_expires``.
    """

    finished: float
    dead: float
    queue_retention: float
    tombstones: float
    key_values: float = 0.0

    @property
    def total(self) -> float:
        return self.finished + self.dead + self.queue_retention + self.tombstones + self.key_values


def estimate_store_size(
    traffic: list[Traffic],
    retention: Retention,
    task_bytes: float,
    tombstone_bytes: float = TOMBSTONE_BYTES,
    key_value_byte_s: float = 0.0,
) -> StoreSize:
    """Return the size at which the store levels off. It excludes unfinished tasks, the log and unused pages.

    ``key_value_byte_s`` is the size of the key-value entries that each task stores, multiplied by their lifetime.
    """
    finished = dead = queue_retention = 0.0
    for flow in traffic:
        if flow.finished_keep_ms is None:
            finished += flow.finished_per_s * retention.finished_keep_ms / 1000
        else:
            queue_retention += flow.finished_per_s * flow.finished_keep_ms / 1000
        if flow.dead_keep_ms is None:
            dead += flow.dead_per_s * retention.dead_keep_ms / 1000
        else:
            queue_retention += flow.dead_per_s * flow.dead_keep_ms / 1000
    finished_bytes = min(finished, retention.finished_keep_tasks) * task_bytes
    if retention.finished_keep_bytes:
        finished_bytes = min(finished_bytes, retention.finished_keep_bytes)
    rate = sum(flow.tasks_per_s for flow in traffic)
    tombstones = rate * retention.tombstone_keep_ms / 1000
    return StoreSize(
        finished_bytes,
        dead * task_bytes,
        queue_retention * task_bytes,
        tombstones * tombstone_bytes,
        rate * key_value_byte_s,
    )
