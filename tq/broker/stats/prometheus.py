"""What Prometheus reads of a node: its numbers, and what somebody should look after as this node sees it."""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from typing import Any, Final

import attrs

from tq.auth.permissions import ALL_QUEUES, QueueScope
from tq.broker.leader.leadership import Leadership
from tq.broker.stats.counters import Statistics
from tq.broker.stats.node_status import Report, StatusReporter
from tq.broker.stats.queue_summary import QueueSummary, Row
from tq.observability.diagnostics import CODES, scan_problems
from tq.observability.metrics import render

QUEUES_PER_CHUNK: Final = 200


def render_metrics(
    statistics: Statistics, status: StatusReporter, leadership: Leadership, seen: QueueScope = ALL_QUEUES
) -> Generator[None, None, bytes]:
    """Yields after each piece of work. seen: the queues that there are for who asks. Who does not see all of them gets
    nothing of the node: what it has counted is of all."""
    look = yield from statistics.queue_summary.get()
    cluster = status.cached_cluster_status()
    problems = yield from _count_problems(cluster, leadership, look, seen)
    if problems.get("removed"):  # the queue and task counts of a removed node never change again
        return (yield from render(None, [], [], dict.fromkeys(CODES, 0) | {"removed": 1}, None))
    may_fail = None if cluster is None else cluster["may_lose"]
    events, queues = statistics.counters.pages(), look.pages()
    if seen.is_unrestricted:
        return (yield from render(status.node_stats(), events, queues, problems, may_fail))
    of_events = ([row for row in page if str(row[0]) in seen] for page in events)
    of_queues = ([row for row in page if row["name"] in seen] for page in queues)
    return (yield from render(None, of_events, of_queues, problems, may_fail))


def _count_problems(
    cluster: Report | None, leadership: Leadership, look: QueueSummary, seen: QueueScope
) -> Generator[None, None, Mapping[str, int]]:
    """How many there are, by code; empty: it cannot be told yet. Only the leader knows the workers."""
    if cluster is None:
        return {}
    lives = [life for life in leadership.leases.sessions.values() if any(queue in seen for queue in life.queues)]
    workers = (
        [_Worker(life.name, life.queues, life.types, life.stats) for life in lives] if leadership.is_serving else None
    )
    found = dict.fromkeys(CODES, 0)
    looked_at = 0
    for problem in scan_problems(
        cluster, (_queue_from_row(row) for row in look.rows if row["name"] in seen), workers, None
    ):
        if problem is not None:
            found[problem.code] += 1
        elif (looked_at := looked_at + 1) % QUEUES_PER_CHUNK == 0:
            yield
    return found


@attrs.frozen
class _Worker:
    name: str
    queues: Sequence[str]
    types: Sequence[str]
    stats: Mapping[str, Any]
    more: Mapping[str, Any] = attrs.field(factory=dict)


@attrs.frozen
class _Pause:
    by: str
    since: float
    reason: str | None


@attrs.frozen
class _Settings:
    paused: _Pause | None
    max_length: int | None


@attrs.frozen
class _Queue:
    name: str
    dead: int
    pending_total: int
    length: int
    oldest_ready_at: float | None
    oldest_ready_age: float
    ready_types: Sequence[str]
    settings: _Settings


def _queue_from_row(row: Row) -> _Queue:
    """As clients have it."""
    ready, since_ms, settings = sum(row["pending"].values()), row["oldest_ready_ms"], row["settings"]
    paused = settings["paused"]
    pause = None if paused is None else _Pause(paused["by"], paused["since_ms"] / 1000, paused["reason"])
    return _Queue(
        row["name"], row["dead"], ready, ready + row["waiting"] + row["scheduled"], None if since_ms is None else since_ms / 1000,
        row["oldest_ready_age_ms"] / 1000, row["ready_types"], _Settings(pause, settings["max_length"]),
    )  # fmt: skip
