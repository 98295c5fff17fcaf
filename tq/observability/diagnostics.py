"""What somebody should look after: one list for the page, HTTP, ``tq doctor``,
``tq cluster-status`` and the metric ``tq_problems``.

Out of what any client can read: the status of the cluster, the queues, the workers. A retry within its attempts is no
problem, nor is a queue that is long and gets served. Clients judge by their records, the broker by its own rows, so
both have the attributes that are named here.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Protocol

from tq.observability import node_diagnostics
from tq.observability.node_diagnostics import Problem, Urgency
from tq.util.shell_quote import command as typed
from tq.util.time_format import format_rough_duration

CODES: Final = (
    "not_formed", "no_majority", "no_leader", "node_down", "refused", "cut_off", "disk", "snapshot", "clock", "slow_disk", "joining", "warning",
    "time_zones", "versions", "no_worker", "behind", "queue_full", "paused", "dead", "stuck", "removed", "slow_copy", "even", "peers", "waiting",
)  # fmt: skip
"""Of the metric. ``failing`` is found among groups of failures, for which a broker doesn't search at each scrape."""
BACKLOG_AGE_MAX_S: Final = 300.0
"""Tasks that are ready and served, and still wait so long: there are too few workers."""
URGENT_WEIGHT: Final = 100
"""A task that needs somebody now weighs as much as so many that can wait."""
FAILING_COUNT_MIN: Final = 10
FAILING_SHARE_MIN: Final = 0.1
"""MANY tasks that failed alike in LATELY_STEPS, and this share of their queue's attempts, need somebody now."""
RECENT_INTERVALS: Final = 3
"""Of five minutes."""
RETRY_ACTION: Final = "find the cause, then retry or delete them"
RUN_AGAIN_ACTION: Final = "find the cause, then run them again or delete them"


class Pause(Protocol):
    @property
    def by(self) -> str: ...
    @property
    def since(self) -> float: ...
    @property
    def reason(self) -> str | None: ...


class Settings(Protocol):
    @property
    def paused(self) -> Pause | None: ...
    @property
    def max_length(self) -> int | None: ...


class Queue(Protocol):
    """As ``QueueInfo``."""

    @property
    def name(self) -> str: ...
    @property
    def dead(self) -> int: ...
    @property
    def pending_total(self) -> int: ...
    @property
    def length(self) -> int: ...
    @property
    def oldest_ready_at(self) -> float | None: ...
    @property
    def oldest_ready_age(self) -> float: ...
    @property
    def ready_types(self) -> Sequence[str]: ...
    @property
    def settings(self) -> Settings: ...


class Worker(Protocol):
    """As ``WorkerInfo``."""

    @property
    def name(self) -> str: ...
    @property
    def queues(self) -> Sequence[str]: ...
    @property
    def types(self) -> Sequence[str]: ...
    @property
    def stats(self) -> Mapping[str, Any]: ...
    @property
    def more(self) -> Mapping[str, Any]: ...


class Failures(Protocol):
    """As ``FailureGroup``."""

    @property
    def queue(self) -> str: ...
    @property
    def type(self) -> str: ...
    @property
    def error(self) -> str: ...
    @property
    def place(self) -> str: ...
    @property
    def dead(self) -> int: ...
    @property
    def first_at(self) -> float | None: ...
    @property
    def retrying(self) -> int: ...
    @property
    def compensated(self) -> int: ...
    @property
    def lately(self) -> Sequence[int]: ...


class History(Protocol):
    """As ``History`` of the client."""

    @property
    def lately(self) -> Mapping[str, tuple[float, float, float]]: ...


def list_problems(
    status: Mapping[str, Any],
    queues: Iterable[Queue],
    workers: Sequence[Worker] | None,
    failures: Iterable[Failures] | None = None,
    history: History | None = None,
) -> list[Problem]:
    """All there are, the worst first. workers, failures, history: None: they are not known now, as without a leader."""
    found = [problem for problem in scan_problems(status, queues, workers, failures, history) if problem is not None]
    return sorted(found, key=_rank)


def _rank(problem: Problem) -> tuple[int, int, float]:
    """First what is wrong with the cluster now; then what hurts most tasks, and of equals what began first; then what
    hurts none."""
    is_urgent = problem.urgency == "now"
    if not problem.count:
        return 0 if is_urgent else 2, 0, problem.since or 0.0
    return 1, -problem.count * (URGENT_WEIGHT if is_urgent else 1), problem.since or 0.0


def scan_problems(
    status: Mapping[str, Any],
    queues: Iterable[Queue],
    workers: Sequence[Worker] | None,
    failures: Iterable[Failures] | None,
    history: History | None = None,
) -> Iterator[Problem | None]:
    """In no order, and None after each queue: there may be thousands, and the caller may have other things to do."""
    yield from node_diagnostics.find_node_problems(status)
    takers = group_by_queue(workers or ())
    alone: list[tuple[Queue, Problem]] = []  # where no worker is connected at all
    for queue in queues:
        for problem in check_queue(queue, None if workers is None else takers.get(queue.name, ())):
            if problem.code == "no_worker" and not workers:
                alone.append((queue, problem))
            else:
                yield problem
        if failures is None and queue.dead:
            text = f"{_format_tasks(queue.dead, 'dead')} in queue {queue.name}"
            command = typed("tq list --state dead --queue {}", queue.name)
            yield Problem("dead", "today", text, queue.name, None, RETRY_ACTION, command, count=queue.dead)
        yield None
    if len(alone) == 1:
        yield alone[0][1]
    elif alone:
        yield _merge_no_worker_problems([queue for queue, _problem in alone])
    for group in failures or ():
        yield _check_failure_group(group, None if history is None else history.lately.get(group.queue))
    yield from _check_workers(workers or ())


def _check_failure_group(group: Failures, rates: tuple[float, float, float] | None) -> Problem | None:
    """rates: of its queue: what came, was completed and failed a second. None: it is not busy."""
    _came, done, failed = rates or (0.0, 0.0, 0.0)
    share = failed / (done + failed) if failed else None
    is_failing = sum(group.lately[-RECENT_INTERVALS:]) >= FAILING_COUNT_MIN and (share or 1.0) >= FAILING_SHARE_MIN
    if not group.dead and not is_failing:
        return None
    kind = f"{group.error.rpartition('.')[2]} in {group.place or group.type}"
    rest = f". {share:.0%} of the attempts in queue {group.queue} are failing" if is_failing and share else ""
    urgency: Urgency = "now" if is_failing else "today"
    if not group.dead:
        text = f"{_format_tasks(group.retrying)} failed and will be retried: {kind}{rest}"
        return Problem(
            "failing", urgency, text, group.queue, group.first_at, "find the cause", "tq failures", {}, group.retrying
        )
    found = build_group_filter(group)
    options = " ".join(f"--{name} {{}}" for name in found)
    text = f"{_format_tasks(group.dead, 'dead')}: {kind}{rest}"
    if group.compensated:
        text += f". {_format_tasks(group.compensated)} cannot be retried after compensation: use `tq run-again ID`"
    if group.compensated == group.dead:
        command = typed(f"tq list --state dead {options}", *found.values())
        return Problem("dead", urgency, text, group.queue, group.first_at, RUN_AGAIN_ACTION, command, {}, group.dead)
    command = typed(f"tq retry --state dead {options}", *found.values())
    return Problem("dead", urgency, text, group.queue, group.first_at, RETRY_ACTION, command, found, group.dead)


def build_group_filter(group: Failures) -> dict[str, str]:
    """What finds its tasks."""
    found = {"queue": group.queue, "type": group.type, "error": group.error, "place": group.place}
    return {name: value for name, value in found.items() if value}


# ---- queues and workers ------------------------------------------------------------------------------


def advise_on_limit(facts: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return advice and a command for a pending task that a limit blocks, or None if no limit blocks it.

    Args:
        facts: the facts from ``explain``.
    """
    limit, queue = facts.get("limit") or {}, facts["queue"]
    holder = next((typed("tq explain {}", id) for id in limit.get("held_by", ())), "")
    match limit.get("name"):
        case "concurrency_key":
            return "the task can start when a running task with the same concurrency key finishes", holder
        case "order_key":
            return "the task can start when the earlier tasks with the same order key have finished", holder
        case "rate_key":
            return "the task can start when the rate limit of its key allows", ""
        case "concurrency":
            text = (
                "the task can start when a running task of the queue finishes, or when you raise the concurrency limit"
            )
            return text, typed("tq queues set {} --concurrency N", queue)
        case "rate":
            text = "the task can start when the queue's rate limit allows, or when you raise that limit"
            return text, typed("tq queues set {} --rate RATE", queue)
    if "ahead" not in facts:  # only a task that has passed its key limits has a position in the queue
        return "the task can start after the earlier tasks with the same keys", ""
    return None


def group_by_queue(workers: Iterable[Worker]) -> dict[str, list[Worker]]:
    """Who takes from it."""
    found: dict[str, list[Worker]] = {}
    for worker in workers:
        for name in worker.queues:
            found.setdefault(name, []).append(worker)
    return found


def check_queue(queue: Queue, workers: Sequence[Worker] | None) -> list[Problem]:
    """workers: of this queue."""
    name, ready, settings = queue.name, queue.pending_total, queue.settings
    found: list[Problem] = []

    def tell(code: str, urgency: Urgency, text: str, action: str, command: str, since: float | None = None) -> None:
        hurt = 0 if code == "paused" else queue.length
        found.append(Problem(code, urgency, text, name, since, action, command, count=hurt))

    if settings.max_length is not None and queue.length >= settings.max_length:
        text = f"Queue {name} is full and rejects new tasks (maximum length {settings.max_length:,})"
        tell(
            "queue_full",
            "now",
            text,
            "start more workers, or raise the limit",
            typed("tq queues set {} --max-length N", name),
        )
    if ready and settings.paused is not None:
        pause = settings.paused
        text = f"Queue {name} was paused by {pause.by}{f' ({pause.reason})' if pause.reason else ''}, and {_format_pending(ready)}"
        tell("paused", "today", text, "resume the queue", typed("tq queues resume {}", name), pause.since)
    elif ready and workers is not None and not workers:
        text = f"No worker takes tasks from queue {name}, and {_format_pending(ready)}"
        tell(
            "no_worker",
            "now",
            text,
            "start a worker",
            typed("tq worker MODULE --queues {}", name),
            queue.oldest_ready_at,
        )
    elif ready and workers and (alone := _find_unserved_types(queue, workers)):
        text = f"No worker for queue {name} can run {alone[0]}, and {_format_pending(ready)}"
        tell(
            "no_worker",
            "now",
            text,
            "start a worker that defines this task",
            typed("tq worker MODULE --queues {}", name),
            queue.oldest_ready_at,
        )
    elif ready and queue.oldest_ready_age > BACKLOG_AGE_MAX_S:
        text = f"Queue {name} is falling behind: {_format_pending(ready)}, the oldest for {format_rough_duration(queue.oldest_ready_age)}"
        tell("behind", "now", text, "start more workers", "tq workers", queue.oldest_ready_at)
    return found


def _merge_no_worker_problems(queues: Sequence[Queue]) -> Problem:
    """Told once, not for each queue."""
    waiting = sum(queue.pending_total for queue in queues)
    text = f"No worker is connected, and {_format_pending(waiting)} in {len(queues):,} queues"
    since = min((queue.oldest_ready_at for queue in queues if queue.oldest_ready_at is not None), default=None)
    return Problem("no_worker", "now", text, "", since, "start a worker", "tq worker MODULE", count=waiting)


def _find_unserved_types(queue: Queue, workers: Sequence[Worker]) -> list[str]:
    """Types of ready tasks that no worker of the queue runs. Of workers with very many types not all are known."""
    if any("left_out" in worker.more for worker in workers):
        return []
    return [name for name in queue.ready_types if not any(name in worker.types for worker in workers)]


def _check_workers(workers: Sequence[Worker]) -> Iterator[Problem]:
    for worker in workers:
        stuck = worker.stats.get("stuck")
        if stuck:
            text = (
                f"Worker {worker.name} has {_format_tasks(stuck, 'stuck')} that could not be stopped, which reduces its "
                "capacity"
            )
            yield Problem("stuck", "today", text, worker.name, None, "restart the worker", "tq workers", count=stuck)


def _format_tasks(count: int, adjective: str = "") -> str:
    return " ".join(filter(None, [f"{count:,}", adjective, "task" if count == 1 else "tasks"]))


def _format_pending(count: int) -> str:
    return f"{_format_tasks(count)} {'is' if count == 1 else 'are'} pending"
