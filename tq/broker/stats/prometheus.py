"""Collects the values for ``/metrics``: this node's statistics, and the problems that it can see."""

from collections.abc import Generator, Mapping

from tq.auth.permissions import ALL_QUEUES, QueueScope
from tq.broker.leader.leadership import Leadership
from tq.broker.leader.leases import WorkerSession
from tq.broker.stats.counters import Statistics
from tq.broker.stats.node_status import StatusReporter
from tq.broker.stats.queue_summary import QueueSummary
from tq.diagnosis.metric import count_problems
from tq.diagnosis.rules import CODES
from tq.model.enums import FALLBACK_MARK
from tq.model.named_limits import LimitView
from tq.model.status import ClusterStatus
from tq.model.views import WorkerView
from tq.observability.metrics import Encoder, render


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
    problems = yield from _count_problems(cluster, statistics, leadership, summary, visible, limits)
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
    statistics: Statistics,
    leadership: Leadership,
    summary: QueueSummary,
    visible: QueueScope,
    limits: list[LimitView],
) -> Generator[None, None, Mapping[str, int]]:
    """Return the number of current problems for each problem code.

    The result is empty if the cluster's status is not known yet. Only the leader tracks workers, so other nodes skip
    the worker checks. The generator yields regularly, so that other clients are served.
    """
    if cluster is None:
        return {}
    sessions, is_leader = leadership.leases.sessions.items(), leadership.is_serving
    workers = [_to_view(id, each) for id, each in sessions if any(name in visible for name in each.queues)]
    queues = [row for row in summary.rows if row["name"] in visible]
    failures = (yield from statistics.failures.get_for_scrape(visible)) if any(row["dead"] for row in queues) else []
    return (yield from count_problems(cluster, queues, workers if is_leader else None, failures, limits))


def _to_view(session: bytes, worker: WorkerSession) -> WorkerView:
    """Return a worker's row, without the details that no rule reads."""
    return WorkerView(
        session=session,
        name=worker.name,
        types=list(worker.types),
        queues=list(worker.queues),
        running=0,
        opened_ms=worker.opened_wall_ms,
        heard_ms=worker.last_seen_wall_ms,
        draining=worker.is_draining,
        info=worker.info,
        stats=worker.stats,
        fallback=FALLBACK_MARK in worker.types,
    )
