"""Decides which rules apply to queues, their workers and named limits.

A retry that blocks nothing is not a problem, and neither is a long queue that is being served.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from tq.diagnosis import rules
from tq.diagnosis.failures import FAILING_COUNT_MIN, FAILING_SHARE_MIN
from tq.diagnosis.findings import Finding, Severity
from tq.diagnosis.task_rules import SENTENCES
from tq.model.notices import NOTICE_QUEUE
from tq.model.queue_loads import SHARES_SLOTS_INFO
from tq.model.status import LostWorker
from tq.model.views import ErrorGroupView, ReadyTypeView
lazy from tq.client.models import QueueInfo, WorkerInfo
lazy from tq.client.operations.named_limits import LimitInfo

BACKLOG_AGE_MAX_S: Final = 300.0
"""If a served queue's oldest pending task has waited longer than this, there are too few workers."""
BLOCKING_RUN_AGE_MAX_S: Final = 6 * 3600.0
"""If a run that blocks its schedule is older than this, even one skip is a problem, as in ``TqScheduleBlocked``."""
STEP_TRIES_MIN: Final = 10
"""A failing step is a problem after this many tries, even in fewer than ``FAILING_COUNT_MIN`` tasks."""
REJECTIONS_MIN: Final = 3
"""A limit is an urgent problem if calls have paused it this often while none has finished."""


def check_queues(
    queues: Iterable[QueueInfo], workers: Sequence[WorkerInfo] | None, *, is_embedded: bool
) -> Iterator[Finding | None]:
    """Yield the findings of all queues, and None after each queue. ``workers`` is None if they are unknown."""
    workers_by_queue = group_by_queue(workers or ())
    fallbacks = list_fallbacks(workers)
    unserved: list[tuple[QueueInfo, Finding]] = []  # Collected only if no worker is connected at all.
    behind: list[tuple[QueueInfo, Finding]] = []
    busy_names: set[str] = set()
    for queue in queues:
        if queue.pending_total > queue.blocked and queue.settings.paused is None:
            busy_names.add(queue.name)
        own_workers = None if workers is None else workers_by_queue.get(queue.name, ())
        for finding in check_queue(queue, own_workers, fallbacks, is_embedded=is_embedded):
            if finding.rule is rules.UNSERVED_QUEUE and not workers:
                unserved.append((queue, finding))
            elif finding.rule is rules.BACKLOG:
                behind.append((queue, finding))
            else:
                yield finding
        yield None
    for queue, finding in behind:
        preferred = _find_preferred(queue, workers_by_queue.get(queue.name, ()), busy_names)
        fields = _measure_backlog(queue)
        yield rules.STARVED_QUEUE.find(preferred=preferred, is_embedded=is_embedded, **fields) if preferred else finding
    if len(unserved) > 1:
        since = min((queue.oldest_ready_at for queue, _ in unserved if queue.oldest_ready_at is not None), default=None)
        count = sum(queue.pending_total for queue, _ in unserved)
        yield rules.NO_WORKER_AT_ALL.find(count=count, since=since, queues=len(unserved), is_embedded=is_embedded)
    elif unserved:
        yield unserved[0][1]


def check_queue(
    queue: QueueInfo,
    workers: Sequence[WorkerInfo] | None,
    fallbacks: Iterable[WorkerInfo] = (),
    *,
    is_embedded: bool = False,
) -> Iterator[Finding]:
    """Yield a queue's findings. ``workers`` are this queue's workers, or None if they are unknown."""
    if queue.name == NOTICE_QUEUE:  # Workers do not list it, and its notices expire if their own queue has no worker.
        return
    name, settings = queue.name, queue.settings
    if queue.diverged:
        names = [worker.name for worker in fallbacks if name in worker.queues]
        yield from _check_pauses(queue, names, is_embedded=is_embedded)
    yield from _check_failing_steps(queue)
    for group in queue.more.get("bugs", []):
        yield rules.RETRIED_BUG.find(
            queue.name, **{field: group[field] for field in ("count", "type", "error", "example")}
        )
    for group in queue.more.get("stuck_cleanups", []):
        yield rules.STUCK_CLEANUP.find(queue.name, cause=SENTENCES[f"cleanup.{group['obstacle']}"], **group)
    for view in queue.more.get("shared_keys", ()):
        yield rules.SHARED_KEY.find(name, count=view["count"], type=view["type"], example=view["example"])
    if settings.max_length is not None and queue.length >= settings.max_length:
        yield rules.QUEUE_FULL.find(name, count=queue.length, most=settings.max_length, is_embedded=is_embedded)
    if queue.pending_total and (finding := _check_pending(queue, workers, is_embedded=is_embedded)):
        yield finding
    yield from _check_limited(queue)
    for view in queue.more.get("blocked_schedules", ()):
        if view.get("is_retrying"):
            yield rules.SCHEDULE_RETRYING.find(view["run"], count=1, name=view["name"], age=view["age"])
        elif view["is_repeated"] or view["age"] > BLOCKING_RUN_AGE_MAX_S:
            yield rules.SCHEDULE_BLOCKED.find(
                view["run"], count=1, name=view["name"], state=view["state"], age=view["age"]
            )


def check_limit(limit: LimitInfo) -> Finding | None:
    if limit.rejections < REJECTIONS_MIN:
        return None
    return rules.LIMIT_REJECTED.find(
        limit.name, count=max(1, limit.waiting), rejections=limit.rejections, error=limit.error
    )


def _check_pending(queue: QueueInfo, workers: Sequence[WorkerInfo] | None, *, is_embedded: bool) -> Finding | None:
    """Return the first reason why a queue's pending tasks are not starting, apart from limits."""
    name, pending = queue.name, queue.pending_total
    if (pause := queue.settings.paused) is not None:
        return rules.QUEUE_PAUSED.find(name, since=pause.since, by=pause.by, reason=pause.reason, pending=pending)
    if (ordinary := pending - queue.more.get("fallback_ready", 0)) and workers is not None and not workers:
        return rules.UNSERVED_QUEUE.find(name, count=ordinary, since=queue.oldest_ready_at, is_embedded=is_embedded)
    if workers and (types := _find_unserved_types(queue, workers)):
        count, may_be_more, since = _measure_types(queue, types)
        return rules.UNSERVED_TYPES.find(
            name, count=count, since=since, types=types, may_be_more=may_be_more, is_embedded=is_embedded
        )
    if pending > queue.blocked and queue.oldest_ready_age > BACKLOG_AGE_MAX_S:
        return rules.BACKLOG.find(is_embedded=is_embedded, **_measure_backlog(queue))
    return None


def _measure_backlog(queue: QueueInfo) -> dict[str, Any]:
    ready = queue.pending_total - queue.blocked
    return {"about": queue.name, "count": ready, "since": queue.oldest_ready_at, "age": queue.oldest_ready_age}


def _find_preferred(queue: QueueInfo, workers: Sequence[WorkerInfo], busy_names: set[str]) -> list[str]:
    """Return the busy queues that all of a queue's workers prefer."""
    if not workers or queue.settings.wait_max is not None or any(SHARES_SLOTS_INFO in each.info for each in workers):
        return []
    return sorted(busy_names.intersection(*[worker.queues[: worker.queues.index(queue.name)] for worker in workers]))


def _check_limited(queue: QueueInfo) -> Iterator[Finding]:
    """Yield the order keys that retries block, and the other tasks that limits have blocked for long."""
    name, id, age_s = queue.name, queue.oldest_stalled_id, queue.oldest_stalled_age
    if view := queue.more.get("retrying_keys"):
        count = view["count"]
        yield rules.RETRYING_KEYS.find(
            name, count=count, since=view["since"], key=view["key"], others=count - 1, example=view["example"]
        )
    is_reported = view and str(id).replace("-", "") == view["waiting"].replace("-", "")
    if id and age_s > BACKLOG_AGE_MAX_S and queue.settings.paused is None and not is_reported:
        yield rules.LIMITED.find(name, count=queue.blocked, age=age_s, example=id)


def _check_pauses(queue: QueueInfo, fallback_names: list[str], *, is_embedded: bool) -> Iterator[Finding]:
    """Yield a finding for each error and each fallback worker's mismatch, and one for the other paused tasks."""
    groups: list[ErrorGroupView] = queue.more.get("error_pauses", [])
    for group in groups:
        yield rules.ERROR_PAUSE.find(queue.name, **group)
    mismatches = [group for group in queue.more.get("fallback_pauses", []) if group["name"] in fallback_names]
    for group in mismatches:
        yield rules.FALLBACK_PAUSE.find(queue.name, **group)
    if (count := queue.diverged - sum(group["count"] for group in (*groups, *mismatches))) <= 0:
        return
    if groups or mismatches:  # The broker examines a limited number of tasks, so the others may have these causes too.
        yield rules.MORE_PAUSES.find(queue.name, count=count, is_embedded=is_embedded)
    elif fallback_names:
        yield rules.PAUSED_DESPITE_FALLBACK.find(queue.name, count=count, name=fallback_names[0])
    else:
        yield rules.DIVERGED.find(queue.name, count=count, is_embedded=is_embedded)


def _check_failing_steps(queue: QueueInfo) -> Iterator[Finding]:
    """Yield each step that keeps failing in many tasks, or that has failed often."""
    groups: list[ErrorGroupView] = queue.more.get("failing_steps", [])
    for group in groups:
        is_widespread = group["count"] >= FAILING_COUNT_MIN
        if is_widespread or group["tries"] >= STEP_TRIES_MIN:
            fields: dict[str, Any] = {**group, "since": None, "error": group["error"].rpartition(".")[2]}
            yield rules.FAILING_STEP.find(queue.name, severity=Severity.ALERT if is_widespread else None, **fields)


def _find_unserved_types(queue: QueueInfo, workers: Sequence[WorkerInfo]) -> list[str]:
    """Return the pending task types that none of the queue's workers can run.

    If a worker's list of types was truncated (``left_out``), that worker might run any type, so the result is empty.
    """
    if any("left_out" in worker.more for worker in workers):
        return []
    return [name for name in queue.ready_types if not any(name in worker.types for worker in workers)]


def _measure_types(queue: QueueInfo, types: Sequence[str]) -> tuple[int, bool, float | None]:
    """Return how many tasks of these ready types are pending, whether more may be, and since when."""
    views: list[ReadyTypeView] = queue.more.get("ready_by_type", [])
    if own := [view for view in views if view["type"] in types]:
        has_uncounted = sum(view["count"] for view in views) < queue.pending_total
        return sum(view["count"] for view in own), has_uncounted, min(view["since"] for view in own)
    if len(types) == len(queue.ready_types):
        return queue.pending_total, False, queue.oldest_ready_at
    return len(types), True, None  # The broker has counted no task of these types.


# ---- Workers ----


def group_by_queue(workers: Iterable[WorkerInfo]) -> dict[str, list[WorkerInfo]]:
    """Return the workers of each queue. A fallback worker does not count, because it takes no ordinary tasks."""
    by_queue: dict[str, list[WorkerInfo]] = {}
    for worker in workers:
        for name in () if worker.more.get("fallback") else worker.queues:
            by_queue.setdefault(name, []).append(worker)
    return by_queue


def list_fallbacks(workers: Iterable[WorkerInfo] | None) -> list[WorkerInfo]:
    return [worker for worker in workers or () if worker.more.get("fallback")]


def are_embedded(workers: Sequence[WorkerInfo] | None) -> bool:
    """Return whether there are workers, and all of them are part of an application, whose owner a remedy addresses."""
    return bool(workers) and all(worker.stats.get("embedded") for worker in workers or ())


def check_workers(workers: Sequence[WorkerInfo], *, is_embedded_queue: bool) -> Iterator[Finding]:
    """Yield each worker whose event loop is blocked, that has tasks that it could not stop, or that keeps failing."""
    for worker in workers:
        name, stats, is_embedded = worker.name, worker.stats, is_embedded_queue or are_embedded([worker])
        if isinstance(blocked_ms := stats.get("blocked_ms"), int) and blocked_ms > 0:
            loop = "asyncio" if stats.get("blocked_loop") == "asyncio" else "trio"
            yield rules.BLOCKED_LOOP.find(name, loop=loop, age=blocked_ms / 1000, is_embedded=is_embedded)
        if stuck := stats.get("stuck"):
            has_slots = bool(stats.get("stuck_slots", stuck))
            yield rules.STUCK_TASKS.find(name, count=stuck, slots=has_slots, is_embedded=is_embedded)
    for worker, failed, total in _find_failing_workers(workers):
        is_embedded = is_embedded_queue or are_embedded([worker])
        yield rules.FAILING_WORKER.find(worker.name, count=failed, total=total, is_embedded=is_embedded)


def check_lost_workers(lost: Sequence[LostWorker], *, is_embedded: bool) -> Finding:
    """Return one finding for all lost workers, of which the latest comes first."""
    latest, running = lost[0], sum(worker["running"] for worker in lost)
    return rules.LOST_WORKERS.find(
        latest["name"], count=running, since=latest["heard_ms"] / 1000, others=len(lost) - 1, is_embedded=is_embedded
    )


def _find_failing_workers(workers: Sequence[WorkerInfo]) -> list[tuple[WorkerInfo, int, int]]:
    """Return each worker that has recently failed most attempts, unlike a peer, with its failed and total attempts."""
    counts = [
        (worker, failed, failed + completed)
        for worker in workers
        if isinstance(failed := worker.stats.get("recent_failed"), int)
        and isinstance(completed := worker.stats.get("recent_completed"), int)
        and failed + completed >= FAILING_COUNT_MIN
    ]
    failing = [(worker, failed, total) for worker, failed, total in counts if failed > total / 2]
    if not failing:
        return []
    healthy_roles = {_role_of(worker) for worker, failed, total in counts if failed < total * FAILING_SHARE_MIN}
    return [row for row in failing if _role_of(row[0]) in healthy_roles]


def _role_of(worker: WorkerInfo) -> tuple[frozenset[str], frozenset[str], bool]:
    return frozenset(worker.queues), frozenset(worker.types), bool(worker.more.get("fallback"))
