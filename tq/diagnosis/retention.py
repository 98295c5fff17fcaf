"""Forecasts whether retention will outgrow a node's disk, from the observed task rates and sizes.

A false warning would make ``tq doctor`` fail on a healthy cluster, so every estimate here errs on the low side.

- The rates come from up to a day of history, which is lost if all nodes restart together. Their median ignores a load
  that runs for less than half of the day.
- The stored tasks are assumed to be typical in size.
- A key-value entry, such as a Celery result, counts for at most 30 days.
- Scheduled and waiting tasks, and data such as schedules and the audit log, count at their current size.
- The store only has to fit, without the margin of the manual's volume formula.
"""

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean, median_low
from typing import Any, Final, cast

import attrs

from tq import limits
from tq.client import sync_client
from tq.client.models import History, QueueInfo
from tq.client.operations.outbox import memory_window_ms
from tq.client.sync_client import Client
from tq.diagnosis import rules, sizing
from tq.diagnosis.findings import Finding
from tq.diagnosis.sizing import Retention, StoreSize, Traffic
from tq.errors import PermissionDenied
from tq.model.status import ClusterStatus, NodeStats
from tq.util.quantities import format_bytes
from tq.util.units import format_duration

HANDSHAKE_TIMEOUT_S: Final = 5.0
QUEUES_MAX: Final = 32
"""The number of queues whose history is fetched. A broker records no more than this."""
OBSERVATION_MIN_S: Final = 3_600
PERIODS: Final = 6
TARGET_SHARE: Final = 0.8
"""The suggested setting lets the store use this share of the available space."""
TASK_TABLES: Final = ("tasks", "specs", "ended", "results", "history")
FIXED_STORE_BYTES: Final = 1 << 20
"""An allowance for the store's pages that exist regardless of the number of tasks."""


def check_retention(client: Client, status: ClusterStatus) -> Iterator[Finding]:
    """Yield a finding if retention will outgrow a disk, unless there is too little data."""
    if not status["cluster"].get("leader"):
        return
    try:
        total = _read_traffic(client.history(day=True))
    except PermissionDenied:
        return
    if not total.tasks_per_s:
        return
    stats = client.stats()
    if "store" not in stats:  # The API key is restricted to some queues.
        return
    queues = [
        queue for queue in client.queues() if (queue.settings.finished_keep, queue.settings.dead_keep) != (None, None)
    ]
    queues.sort(key=lambda queue: queue.completed + queue.dead, reverse=True)
    own = [_read_traffic(client.history(day=True, queue=queue.name), queue) for queue in queues[:QUEUES_MAX]]
    others = Traffic(
        max(0.0, total.tasks_per_s - sum(flow.tasks_per_s for flow in own)),
        max(0.0, total.dead_per_s - sum(flow.dead_per_s for flow in own)),
    )
    # Every release announces this setting in its handshake, but only newer ones have it in their status.
    tombstone_keep_ms = sync_client.client_method(memory_window_ms)(client, HANDSHAKE_TIMEOUT_S)
    node_stats = cast(NodeStats, stats)
    retention = _read_retention(status, tombstone_keep_ms)
    yield from _check_disks(status, node_stats, [others, *own], retention)


def _read_traffic(history: History, queue: QueueInfo | None = None) -> Traffic:
    """Return the sustained rates in a history, with the retention settings of ``queue`` if it is given."""
    keep_s = (None, None) if queue is None else (queue.settings.finished_keep, queue.settings.dead_keep)
    return Traffic(
        find_sustained_rate(history.submitted, history.step),
        find_sustained_rate(history.died, history.step),
        *(None if seconds is None else round(seconds * 1000) for seconds in keep_s),
    )


def find_sustained_rate(counts: Sequence[int | None], step_s: float) -> float:
    """Return the sustained rate per second of a time series, or 0 if it covers less than ``OBSERVATION_MIN_S``.

    The series is divided into ``PERIODS`` equal periods. The result is their median rate, which ignores a burst, or the
    latest period's rate if that is lower, which ignores a load that has ended. None stands for a step without data.
    """
    observed = [count for count in counts[:-1] if count is not None]  # The last step is still in progress.
    if len(observed) * step_s < OBSERVATION_MIN_S:
        return 0.0
    length = len(observed) // PERIODS
    means = [fmean(observed[start : start + length]) for start in range(len(observed) % PERIODS, len(observed), length)]
    return min(median_low(means), means[-1]) / step_s


def _read_retention(status: ClusterStatus, tombstone_keep_ms: int) -> Retention:
    """Return the cluster's retention settings."""
    reported = {
        name: value for name, value in status.get("retention", {}).items() if name in attrs.fields_dict(Retention)
    }
    return Retention(**{**reported, "tombstone_keep_ms": tombstone_keep_ms})


def _check_disks(
    status: ClusterStatus, stats: NodeStats, traffic: list[Traffic], retention: Retention
) -> Iterator[Finding]:
    """Yield a finding if the store will outgrow the smallest disk.

    All nodes store the same data, so the file sizes in one node's ``stats`` stand for those of every node.
    """
    headroom = {
        node["id"]: node["disk_free_bytes"] - (node.get("disk_free_min_bytes") or 0)
        for node in status["nodes"]
        if node.get("disk_free_bytes") is not None
    }
    if not headroom:
        return
    node_id, store = min(headroom, key=headroom.__getitem__), stats["store"]
    # A node shortens its log when space is scarce, so the log's space is available to the store too.
    available = max(0, headroom[node_id] + store["file_bytes"] + stats["raft"]["journal_bytes"])
    task_bytes, tombstone_bytes = _estimate_item_bytes(store)
    size = sizing.estimate_store_size(traffic, retention, task_bytes, tombstone_bytes, stats.get("key_value_usage", 0))
    other = _estimate_other_bytes(stats, size, task_bytes, tombstone_bytes)
    total = size.total + other
    if total <= max(available, store["used_bytes"]):
        return
    parts = {
        "finished tasks": size.finished,
        "dead tasks": size.dead,
        "queues with their own retention": size.queue_retention,
        "tombstones": size.tombstones,
        "Celery results and other key-value entries": size.key_values,
        "unfinished tasks and other data": other,
    }
    rate = sum(flow.tasks_per_s for flow in traffic)
    yield rules.RETENTION.find(
        node=node_id,
        rate=f"{rate:,.{0 if rate >= 100 else 2}f}",
        task_size=format_bytes(task_bytes),
        used=format_bytes(store["used_bytes"]),
        total=format_bytes(total),
        parts=[f"{name}: {format_bytes(part)}" for name, part in parts.items() if part],
        available=format_bytes(available),
        changes=_list_changes(size, retention, task_bytes, max(0, available - other)),
    )


def _estimate_item_bytes(store: Mapping[str, Any]) -> tuple[float, float]:
    """Return the mean sizes of a stored task and of a tombstone, from a node's store statistics."""
    rows, table_bytes = store["rows"], store["table_bytes"]
    tombstones = table_bytes["tombstones"] / sizing.TOMBSTONE_BYTES
    tombstone_bytes = sizing.TOMBSTONE_BYTES + _find_key_share(rows, tombstones) * sizing.IDEMPOTENCY_KEY_BYTES
    all_tasks_bytes = sum(table_bytes[name] for name in TASK_TABLES)
    mean_bytes = (all_tasks_bytes - FIXED_STORE_BYTES) / rows["tasks"] if rows["tasks"] else 0
    return max(limits.FINISHED_TASK_OVERHEAD_BYTES, mean_bytes), tombstone_bytes


def _estimate_other_bytes(stats: NodeStats, size: StoreSize, task_bytes: float, tombstone_bytes: float) -> float:
    """Return the current size of the data that ``size`` omits. Pending tasks are expected to finish soon."""
    unfinished = sum(stats["tasks"].get(state, 0) for state in ("scheduled", "waiting")) * task_bytes
    tables = stats["store"].get("table_bytes")
    if not tables:
        return unfinished
    # Key-value entries and idempotency keys share their table with dependencies, signals, schedules and more.
    idempotency_keys = size.tombstones * (1 - sizing.TOMBSTONE_BYTES / tombstone_bytes)
    other_keys = max(0.0, tables["keys"] - size.key_values - idempotency_keys)
    rest = sum(used for name, used in tables.items() if name not in (*TASK_TABLES, "tombstones", "keys"))
    return unfinished + other_keys + rest


def _find_key_share(rows: Mapping[str, int], tombstones: float) -> float:
    """Estimate the share of tasks that have an idempotency key.

    These keys share their table with other rows, but only they outlive their tasks. The estimate therefore becomes
    accurate as tombstones begin to outnumber tasks, which is also when it matters.
    """
    return min(1.0, rows["keys"] / max(1, rows["tasks"] + tombstones))


def _list_changes(size: StoreSize, retention: Retention, task_bytes: float, available: float) -> list[str]:
    """Return the setting changes that make the store fit, by shrinking its largest parts to a common size."""
    limit = _find_part_limit(attrs.astuple(size), TARGET_SHARE * available)
    changes = []
    if size.finished > limit:
        changes.append(f"`retention.finished_keep_tasks` to {_round_down(limit / task_bytes)}")
    for name, part in (("dead_keep_ms", size.dead), ("tombstone_keep_ms", size.tombstones)):
        if part > limit:
            keep_ms = _round_down(getattr(retention, name) * limit / part)
            changes.append(f"`retention.{name}` to {keep_ms} ({format_duration(keep_ms / 1000)})")
    if size.key_values > limit:
        changes.append(f"Celery's `result_expires` to {int(100 * limit / size.key_values)}% of its current length")
    if size.queue_retention > limit:
        changes.append(
            f"the queues' own retention to {int(100 * limit / size.queue_retention)}% of its current length with "
            "`tq queues set QUEUE --keep-finished DURATION --keep-dead DURATION`"
        )
    return changes if available else []


def _find_part_limit(parts: Sequence[float], budget: float) -> float:
    """Return the largest size to which the parts can be capped so that their sum is within ``budget``."""
    remaining = sorted(parts)
    while len(remaining) > 1 and remaining[0] <= budget / len(remaining):
        budget -= remaining.pop(0)
    return budget / len(remaining)


def _round_down(value: float) -> int:
    """Round down to two significant digits."""
    unit: int = 10 ** max(0, len(str(int(value))) - 2)
    return int(value) // unit * unit
