"""Collects the values for ``/metrics``: this node's statistics, and the problems that it can see."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Mapping, Sequence
from typing import Any, Final

import attrs

from tq.auth.permissions import ALL_QUEUES, QueueScope
from tq.broker.leader.leadership import Leadership
from tq.broker.leader.leases import WorkerSession
from tq.broker.stats.counters import Statistics
from tq.broker.stats.node_status import StatusReporter
from tq.broker.stats.queue_summary import QueueSummary
from tq.model.enums import FALLBACK_MARK
from tq.model.named_limits import LimitView
from tq.model.status import ClusterStatus
from tq.model.views import QueueView
from tq.observability.diagnostics import CODES, scan_problems
from tq.observability.metrics import Encoder, render

QUEUES_PER_CHUNK: Final = 200


def render_metrics(
    encoder: Encoder,
    statistics: Statistics,
    status: StatusReporter,
    leadership: Leadership,
    visible: QueueScope = ALL_QUEUES,
) -> Generator[None, None, bytes]:
    """Render the metrics, yielding after each chunk of work.

    A caller that is restricted to some queues gets no node-wide statistics, because those include all queues.
    """
    summary = yield from statistics.queue_summary.get()
    cluster = status.cached_cluster_status()
    limits = [limit for limit in statistics.list_limits() if limit["name"] in visible]
    problems = yield from _count_problems(cluster, leadership, summary, visible, limits)
    if problems.get("removed"):  # A removed node's queue and task counts never change again.
        only_removal = dict.fromkeys(CODES, 0) | {"removed": 1}
        return (yield from render(encoder, None, [], [], only_removal, None))  # Report only that problem.
    failures_tolerated = None if cluster is None else cluster["may_lose"]
    # Both are iterators over pages of rows, so that rendering can yield after each page.
    events, queues = statistics.counters.pages(), summary.pages()
    if visible.is_unrestricted:
        return (yield from render(encoder, status.node_stats(), events, queues, problems, failures_tolerated, limits))
    visible_events = ([[queue, *rest] for queue, *rest in page if str(queue) in visible] for page in events)
    visible_queues = ([row for row in page if row["name"] in visible] for page in queues)
    return (yield from render(encoder, None, visible_events, visible_queues, problems, failures_tolerated, limits))


def _count_problems(
    cluster: ClusterStatus | None,
    leadership: Leadership,
    summary: QueueSummary,
    visible: QueueScope,
    limits: list[LimitView],
) -> Generator[None, None, Mapping[str, int]]:
    """Run the cluster diagnostics, and return the number of current problems for each problem code.

    The result is empty if the cluster's status is not known yet. Only the leader tracks workers, so other nodes skip
    the worker checks. The generator yields regularly, so that other clients are served.
    """
    if cluster is None:
        return {}
    sessions = [
        worker for worker in leadership.leases.sessions.values() if any(queue in visible for queue in worker.queues)
    ]
    workers = [_describe_worker(worker) for worker in sessions] if leadership.is_serving else None
    counts = Counter(dict.fromkeys(CODES, 0))
    checked = 0
    queues = (_queue_from_row(row) for row in summary.rows if row["name"] in visible)
    limit_rows = [_Limit(view["name"], view["waiting"], view.get("rejections", 0)) for view in limits]
    for problem in scan_problems(cluster, queues, workers, failures=None, limits=limit_rows):
        if problem is not None:
            counts[problem.code] += 1
        # None means that the scan has checked something without finding a problem.
        elif (checked := checked + 1) % QUEUES_PER_CHUNK == 0:
            yield
    return counts


@attrs.frozen
class _Worker:
    """The attributes of the client's worker model that the diagnostics use."""

    name: str
    queues: Sequence[str]
    types: Sequence[str]
    stats: Mapping[str, Any]
    info: Mapping[str, Any] = attrs.field(factory=dict)  # It affects only the text of a problem.
    more: Mapping[str, Any] = attrs.field(factory=dict)


def _describe_worker(worker: WorkerSession) -> _Worker:
    more = {"fallback": True} if FALLBACK_MARK in worker.types else {}
    return _Worker(worker.name, worker.queues, worker.types, worker.stats, more=more)


@attrs.frozen
class _Limit:
    name: str
    waiting: int
    rejections: int
    error: str | None = None


@attrs.frozen
class _Pause:
    by: str
    since: float
    reason: str | None


@attrs.frozen
class _Settings:
    paused: _Pause | None
    max_length: int | None
    wait_max: float | None = None  # It changes only the text of a problem, which the metric omits.


@attrs.frozen
class _Queue:
    """The attributes of the client's queue model that the diagnostics use."""

    name: str
    dead: int
    pending_total: int
    length: int
    oldest_ready_at: float | None
    oldest_ready_age: float
    ready_types: Sequence[str]
    settings: _Settings
    diverged: int
    blocked: int
    oldest_stalled_id: str | None
    oldest_stalled_age: float
    more: Mapping[str, Any]


def _queue_from_row(row: QueueView) -> _Queue:
    ready, since_ms, settings = sum(row["pending"].values()), row["oldest_ready_ms"], row["settings"]
    paused = settings["paused"]
    pause = None if paused is None else _Pause(paused["by"], paused["since_ms"] / 1000, paused["reason"])
    return _Queue(
        name=row["name"],
        dead=row["dead"],
        pending_total=ready,
        length=ready + row["waiting"] + row["scheduled"],
        oldest_ready_at=None if since_ms is None else since_ms / 1000,
        oldest_ready_age=row["oldest_ready_age_ms"] / 1000,
        ready_types=row["ready_types"],  # A sample of the task types that have ready tasks.
        settings=_Settings(pause, settings["max_length"]),
        diverged=row["diverged"],  # Durable tasks that are paused because their code has changed.
        blocked=row.get("blocked", 0),
        oldest_stalled_id=stalled_id.hex() if (stalled_id := row.get("oldest_stalled_id")) else None,
        oldest_stalled_age=row.get("oldest_stalled_age_ms", 0) / 1000,
        more=row,
    )
