"""Fetches the data for the retention forecast of ``tq doctor``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from tq.errors import PermissionDenied
from tq.model.status import ClusterStatus, NodeStats

if TYPE_CHECKING:
    from tq.client.models import History, QueueInfo
    from tq.client.sync_client import Client
    from tq.observability.sizing import Traffic

HANDSHAKE_TIMEOUT_S: Final = 5.0
QUEUES_MAX: Final = 32
"""The number of queues whose history is fetched. A broker records no more than this."""


def check_retention(client: Client, status: ClusterStatus) -> str | None:
    """Return a warning if retention will outgrow a disk, and None if it will not or if there is too little data."""
    from tq.client.operations.outbox import memory_window_ms
    from tq.client.sync_client import client_method
    from tq.observability import retention_forecast
    from tq.observability.sizing import Traffic

    if not status["cluster"].get("leader"):
        return None
    try:
        total = _read_traffic(client.history(day=True))
    except PermissionDenied:
        return None
    if not total.tasks_per_s:
        return None
    stats = client.stats()
    if "store" not in stats:  # The API key is restricted to some queues.
        return None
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
    tombstone_keep_ms = client_method(memory_window_ms)(client, HANDSHAKE_TIMEOUT_S)
    node_stats = cast(NodeStats, stats)
    retention = retention_forecast.read_retention(status, tombstone_keep_ms)
    return retention_forecast.check_disks(status, node_stats, [others, *own], retention)


def _read_traffic(history: History, queue: QueueInfo | None = None) -> Traffic:
    """Return the sustained rates in a history, with the retention settings of ``queue`` if it is given."""
    from tq.observability.retention_forecast import find_sustained_rate
    from tq.observability.sizing import Traffic

    keep_s = (None, None) if queue is None else (queue.settings.finished_keep, queue.settings.dead_keep)
    return Traffic(
        find_sustained_rate(history.submitted, history.step),
        find_sustained_rate(history.died, history.step),
        *(None if seconds is None else round(seconds * 1000) for seconds in keep_s),
    )
