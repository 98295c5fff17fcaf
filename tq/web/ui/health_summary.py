"""Computes the top of the overview page: a one-sentence health summary and four key metrics."""

import math
from collections import Counter
from collections.abc import Sequence
from itertools import dropwhile
from typing import Final, Literal

import attrs

from tq.client.models import History, QueueInfo
from tq.diagnosis.findings import Problem
from tq.diagnosis.nodes import is_embedded_queue
from tq.util.quantities import pluralize
from tq.util.units import format_rough_duration
from tq.web.overview import Overview
from tq.web.svg.charts import Line, build_sparkline, trim_history

RATE_INTERVALS: Final = 6
"""The number of history intervals over which rates are averaged: one minute."""
TREND_INTERVALS: Final = 30
"""The number of history intervals over which trends and the failure percentage are computed: five minutes."""
TREND_TASKS_MIN: Final = 5
"""No trend is shown for fewer pending tasks than this."""
TREND_CHANGE_MIN: Final = 0.1
"""The fraction by which the backlog must change to count as growing or shrinking."""
PER_SECOND_RATE_MIN: Final = 0.1
"""Rates below this many tasks per second are shown per minute."""
DATA_IS_SAFE: Final = "Tasks that were already accepted remain stored."
PROBLEMS_PER_CODE_MAX: Final = 2
OUTAGES: Final = {
    "not_formed": ("The cluster has not formed yet.", "It accepts no tasks until its other nodes have started."),
    "removed": ("This node was removed from the cluster.", "Its data is out of date. Open the web UI of another node."),
    "no_majority": ("The cluster has no quorum.", "It accepts no tasks, and this page may be out of date."),
    "no_leader": ("The cluster has no leader.", "It accepts no tasks until a leader is elected."),
}
"""The headline and its explanation for each problem that makes the cluster unavailable."""

Severity = Literal["well", "later", "now"]
"""``well`` without problems, ``later`` with only non-urgent problems, and ``now`` with an urgent one."""


@attrs.frozen
class HealthSummary:
    """The overview's headline and the text below it."""

    severity: Severity
    headline: str
    details: str = ""


def summarize_health(overview: Overview, metrics: Metrics) -> HealthSummary:
    """Return the overview page's headline about the cluster's health, with details and a severity.

    The severity is ``well`` without problems, ``later`` if all problems can wait, and ``now`` if one is urgent.
    Problems other than outages and down nodes are only counted, because the page lists them.
    """
    problems = overview.problems
    urgent = [problem for problem in problems if problem.urgency == "now"]
    activity = _describe_activity(overview, metrics)
    if not urgent:
        if not problems:
            return HealthSummary("well", "Healthy.", activity)
        return HealthSummary("later", f"Running, with {pluralize(len(problems), 'non-urgent problem')}.", activity)
    outage = next((problem for problem in urgent if problem.code in OUTAGES), None)
    if outage is not None and is_embedded_queue(overview.status):
        return HealthSummary("now", f"{outage.text}.", DATA_IS_SAFE)
    if outage is not None:
        headline, details = OUTAGES[outage.code]
        return HealthSummary("now", headline, f"{details} {DATA_IS_SAFE}")
    down_nodes = [problem for problem in urgent if problem.code == "node_down"]
    if down_nodes:
        names = " and ".join(problem.about for problem in down_nodes)
        availability = f"The cluster is still available. {describe_fault_tolerance(overview.status['may_lose'])}"
        return HealthSummary(
            "now", f"Node {names} is down." if len(down_nodes) == 1 else f"Nodes {names} are down.", availability
        )
    return HealthSummary("now", f"Running, with {pluralize(len(urgent), 'urgent problem')}.", activity)


def describe_fault_tolerance(failures: int) -> str:
    """Return a sentence that states how many node failures the cluster tolerates."""
    return f"Tolerates {pluralize(failures, 'node failure')}." if failures else "Cannot tolerate a node failure."


def arrange_problems(problems: Sequence[Problem], limit: int) -> tuple[list[Problem], list[Problem]]:
    """Return up to ``limit`` problems to show, and the remaining ones. Urgent problems precede all others."""
    urgent = [problem for problem in problems if problem.urgency == "now"]
    others = [problem for problem in problems if problem.urgency != "now"]
    shown = select_top_problems(urgent, limit)
    shown += select_top_problems(others, limit - len(shown))
    return shown, [problem for problem in (*urgent, *others) if problem not in shown]


def select_top_problems(problems: Sequence[Problem], limit: int) -> list[Problem]:
    """Select up to ``limit`` problems, keeping their order.

    The first ``PROBLEMS_PER_CODE_MAX`` problems of each kind (``code``) take precedence, so that many of one kind do
    not hide the others.
    """
    counts_by_code: Counter[str] = Counter()
    ranked = []
    for index, problem in enumerate(problems):
        is_repeat = counts_by_code[problem.code] >= PROBLEMS_PER_CODE_MAX
        ranked.append((is_repeat, index))  # Repeats sort last.
        counts_by_code[problem.code] += 1
    return [problems[index] for index in sorted(index for _is_repeat, index in sorted(ranked)[:limit])]


def capitalize_first(text: str) -> str:
    """Capitalize the first letter. Do not use this on text that may start with a queue or node name."""
    return text[:1].upper() + text[1:]


def _describe_activity(overview: Overview, metrics: Metrics) -> str:
    # This names the queue with the oldest pending task. It is empty if no unpaused queue has any.
    if metrics.oldest_queue:
        backlog = f"The oldest pending task has waited {format_rough_duration(metrics.oldest_s)}."
    elif any(queue.pending_total and queue.settings.paused is None for queue in overview.queues):
        backlog = "No tasks are waiting for a worker."
    else:
        backlog = "Only paused queues have pending tasks." if metrics.pending else "No tasks are pending."
    if metrics.completed_per_s:
        return f"Completing {_format_throughput(metrics.completed_per_s)}. {backlog}"
    return backlog if overview.queues else "There are no tasks yet."


def _format_throughput(rate: float) -> str:
    if rate >= PER_SECOND_RATE_MIN:
        return f"{rate:,.{0 if rate >= 10 else 1}f} tasks/s"
    return f"{rate * 60:.0f} task{'' if round(rate * 60) == 1 else 's'}/min"


@attrs.frozen
class Metrics:
    """The overview's key metrics, and a sparkline for each. None means that the data is unavailable.

    Attributes:
        submitted_per_s: The rate of submissions in the last minute.
        completed_per_s: The rate of completions in the last minute.
        failed_percent: The percentage of attempts that failed in the last five minutes.
        trend: How the backlog is changing, such as ``growing``.
    """

    oldest_s: float
    oldest_queue: str
    pending: int
    submitted_per_s: float | None
    completed_per_s: float | None
    failed_percent: float | None
    trend: str
    pending_line: Line | None = None
    completed_line: Line | None = None
    failed_line: Line | None = None
    oldest_line: Line | None = None


@attrs.frozen
class Totals:
    """The numbers of tasks in the last ``period_s`` seconds, which a quiet queue shows instead of rates."""

    submitted: int
    completed: int
    period_s: float


def compute_totals(history: History) -> Totals:
    """Count all tasks in a history, including the interval that is in progress."""
    recorded = list(dropwhile(lambda count: count is None, history.submitted))  # A restart erases the history.
    submitted, completed = (sum(filter(None, counts)) for counts in (history.submitted, history.completed))
    period_s = len(recorded) * history.step
    unit_s = 60 if period_s <= 3_600 else 3_600  # The period is rounded up, so that it includes all of the tasks.
    return Totals(submitted, completed, math.ceil(period_s / unit_s) * unit_s)


def compute_metrics(overview: Overview) -> Metrics:
    """Compute the key metrics. The oldest pending task ignores paused queues and keys that are at their quota."""
    active_queues = [queue for queue in overview.queues if _is_waiting_to_be_served(queue)]
    oldest = max(active_queues, key=_get_oldest_age_s, default=None)
    pending = sum(queue.pending_total for queue in overview.queues)
    history = overview.history
    if history is None:
        return Metrics(
            _get_oldest_age_s(oldest),
            _get_queue_name(oldest),
            pending,
            submitted_per_s=None,
            completed_per_s=None,
            failed_percent=None,
            trend="",
        )
    completed = _sum_recent(history.completed, RATE_INTERVALS)
    submitted = _sum_recent(history.submitted, RATE_INTERVALS)
    trimmed = trim_history(history)
    # `step` is the length of one interval, in seconds.
    window_s = history.step * RATE_INTERVALS
    return Metrics(
        _get_oldest_age_s(oldest),
        _get_queue_name(oldest),
        pending,
        submitted_per_s=submitted / window_s,
        completed_per_s=completed / window_s,
        failed_percent=_compute_failed_percent(history),
        trend=_describe_trend(history, pending),
        pending_line=build_sparkline(trimmed.waiting),
        completed_line=build_sparkline(trimmed.completed),
        failed_line=build_sparkline(trimmed.failed),
        oldest_line=build_sparkline(trimmed.oldest),
    )


def _is_waiting_to_be_served(queue: QueueInfo) -> bool:
    is_at_quota = queue.blocked >= queue.pending_total and queue.oldest_blocked_id and not queue.oldest_stalled_id
    return bool(queue.pending_total) and queue.settings.paused is None and not is_at_quota


def _get_oldest_age_s(queue: QueueInfo | None) -> float:
    return 0.0 if queue is None else max(queue.oldest_ready_age, queue.oldest_stalled_age)


def _get_queue_name(queue: QueueInfo | None) -> str:
    return "" if queue is None else queue.name


def _sum_recent(values: Sequence[int | None], intervals: int) -> int:
    """Sum the last complete intervals, excluding the one that is in progress."""
    return sum(value or 0 for value in values[-1 - intervals : -1])


def _compute_failed_percent(history: History) -> float | None:
    """Return the percentage of attempts that failed in the last five minutes, or None if no attempt finished."""
    failed, completed = _sum_recent(history.failed, TREND_INTERVALS), _sum_recent(history.completed, TREND_INTERVALS)
    return 100 * failed / (failed + completed) if failed + completed else None


def _describe_trend(history: History, pending: int) -> str:
    """Describe how the number of pending tasks is changing, or return an empty string if there is too little data.

    The backlog counts as shrinking or growing only if it has changed by more than the fraction ``TREND_CHANGE_MIN`` in
    five minutes, and has moved in the same direction in the last minute. Otherwise it is steady.
    """
    if not pending:
        return "no backlog"
    if len(history.waiting) <= TREND_INTERVALS or pending < TREND_TASKS_MIN:
        return ""
    five_minutes_ago, one_minute_ago = history.waiting[-1 - TREND_INTERVALS], history.waiting[-1 - RATE_INTERVALS]
    if five_minutes_ago is None or one_minute_ago is None:
        return ""
    decrease_per_s = (five_minutes_ago - pending) / (TREND_INTERVALS * history.step)
    if five_minutes_ago - pending > pending * TREND_CHANGE_MIN and one_minute_ago > pending:
        return f"clears in about {format_rough_duration(pending / decrease_per_s)}"
    return (
        "growing"
        if pending - five_minutes_ago > five_minutes_ago * TREND_CHANGE_MIN and one_minute_ago < pending
        else "steady"
    )
