"""What Prometheus reads of a node: its numbers, and what somebody should look after as this node sees it."""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from typing import Any, Final

import attrs

from tq.auth.permissions import ALL_QUEUES, Queues
from tq.broker.leader.leadership import Leadership
from tq.broker.stats.counters import Statistics
from tq.broker.stats.node_status import Report, Status
from tq.broker.stats.queue_summary import Look, Row
from tq.observability.diagnostics import CODES, search
from tq.observability.metrics import render

PIECE_QUEUES: Final = 200


def scrape(
    statistics: Statistics, status: Status, leadership: Leadership, seen: Queues = ALL_QUEUES
) -> Generator[None, None, bytes]:
    """Yields after each piece of work. seen: the queues that there are for who asks. Who does not see all of them gets
    nothing of the node: what it has counted is of all."""
    look = yield from statistics.summary.look()
    cluster = status.latest()
    problems = yield from _problems(cluster, leadership, look, seen)
    if problems.get("removed"):  # the queue and task counts of a removed node never change again
        return (yield from render(None, [], [], dict.fromkeys(CODES, 0) | {"removed": 1}, None))
    may_fail = None if cluster is None else cluster["may_lose"]
    events, queues = statistics.counters.pages(), look.pages()
    if seen.are_all:
        return (yield from render(status.numbers(), events, queues, problems, may_fail))
    of_events = ([row for row in page if str(row[0]) in seen] for page in events)
    of_queues = ([row for row in page if row["name"] in seen] for page in queues)
    return (yield from render(None, of_events, of_queues, problems, may_fail))


def _problems(
    cluster: Report | None, leadership: Leadership, look: Look, seen: Queues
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
    for problem in search(cluster, (_queue(row) for row in look.rows if row["name"] in seen), workers, None):
        if problem is not None:
            found[problem.code] += 1
        elif (looked_at := looked_at + 1) % PIECE_QUEUES == 0:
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


def _queue(row: Row) -> _Queue:
    """As clients have it."""
    ready, since_ms, settings = sum(row["pending"].values()), row["oldest_ready_ms"], row["settings"]
    paused = settings["paused"]
    pause = None if paused is None else _Pause(paused["by"], paused["since_ms"] / 1000, paused["reason"])
    return _Queue(
        row["name"], row["dead"], ready, ready + row["waiting"] + row["scheduled"], None if since_ms is None else since_ms / 1000,
        row["oldest_ready_age_ms"] / 1000, row["ready_types"], _Settings(pause, settings["max_length"]),
    )  # fmt: skip
