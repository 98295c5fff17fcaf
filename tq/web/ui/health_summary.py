"""What the overview says first: whether all is well, in one sentence, and the four numbers below it."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final, Literal

import attrs

from tq.client.models import History, QueueInfo
from tq.observability.node_diagnostics import Problem
from tq.util.time_format import format_rough_duration
from tq.web.overview import Overview
from tq.web.svg.charts import Line, build_sparkline, trim_history

RATE_INTERVALS: Final = 6
"""Of a history: a minute, in which rates are measured."""
TREND_INTERVALS: Final = 30
TREND_TASKS_MIN: Final = 5
"""Of these no trend is told."""
TREND_CHANGE_MIN: Final = 0.1
"""A trend changes by this share within its time."""
PER_SECOND_RATE_MIN: Final = 0.1
"""Tasks a second; fewer are told by the minute."""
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


@attrs.frozen
class HealthSummary:
    """since: epoch seconds, where it is known."""

    severity: Severity
    headline: str
    details: str = ""
    since: float | None = None


def summarize_health(overview: Overview, numbers: Metrics) -> HealthSummary:
    problems = overview.problems
    urgent = [problem for problem in problems if problem.urgency == "now"]
    if not urgent:
        said = _describe_activity(overview, numbers)
        if not problems:
            return HealthSummary("well", "Healthy.", said)
        return HealthSummary("later", f"Running, with {pluralize(len(problems), 'non-urgent problem')}.", said)
    first = next((problem for problem in urgent if problem.code in OUTAGES), problems[0])
    if first.code in OUTAGES:
        text, more = OUTAGES[first.code]
        return HealthSummary("now", text, f"{more} {DATA_IS_SAFE}")
    down = [problem for problem in urgent if problem.code == "node_down"]
    if down:
        names = " and ".join(problem.about for problem in down)
        rest = f"The cluster is still available. {describe_fault_tolerance(overview.status.get('may_lose') or 0)}"
        return HealthSummary("now", f"Node {names} is down." if len(down) == 1 else f"Nodes {names} are down.", rest)
    more_urgent = sum(1 for problem in urgent if problem is not first)
    others = f" {pluralize(more_urgent, 'more urgent problem')}." if more_urgent else ""
    text, more, *_ = *re.split(r"\. |, and ", _format_problem(first), maxsplit=1), ""
    return HealthSummary(
        "now",
        text if text.endswith(".") else f"{text}.",
        f"{capitalize_first(more)} No tasks were lost.{others}".strip(),
        first.since,
    )


def describe_fault_tolerance(failures: int) -> str:
    """Return a sentence that states how many node failures the cluster tolerates."""
    return f"Tolerates {pluralize(failures, 'node failure')}." if failures else "Cannot tolerate a node failure."


def pluralize(number: int, noun: str) -> str:
    """Return a count with its noun, such as ``1 task`` or ``1,200 tasks``."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def select_top_problems(problems: Sequence[Problem], most: int) -> list[Problem]:
    """The worst, but so that many of one kind do not hide the others."""
    of_kind: Counter[str] = Counter()
    places = []
    for at, problem in enumerate(problems):
        places.append((of_kind[problem.code] >= PROBLEMS_PER_CODE_MAX, at))
        of_kind[problem.code] += 1
    return [problems[at] for at in sorted(at for _is_more, at in sorted(places)[:most])]


def _format_problem(problem: Problem) -> str:
    text = capitalize_first(str(problem)) if problem.about == "" else str(problem)
    return text if text.endswith(".") else f"{text}."


def capitalize_first(text: str) -> str:
    """Names stay as they are, so only for what does not begin with one."""
    return text[:1].upper() + text[1:]


def _describe_activity(overview: Overview, numbers: Metrics) -> str:
    if numbers.oldest_queue:
        waits = f"The oldest pending task has waited {format_rough_duration(numbers.oldest_s)}."
    else:
        waits = "Only paused queues have pending tasks." if numbers.pending else "No tasks are pending."
    if numbers.completed_per_s:
        return f"Completing {_format_throughput(numbers.completed_per_s)}. {waits}"
    return waits if overview.queues else "There are no tasks yet."


def _format_throughput(rate: float) -> str:
    if rate >= PER_SECOND_RATE_MIN:
        return f"{rate:,.{0 if rate >= 10 else 1}f} tasks/s"
    return f"{rate * 60:.0f} task{'' if round(rate * 60) == 1 else 's'}/min"


@attrs.frozen
class Metrics:
    """Rates are of the last minute. None: nobody knows. failing: of a hundred
    attempts. trend: what becomes of what waits."""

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


def compute_metrics(overview: Overview) -> Metrics:
    served = [queue for queue in overview.queues if queue.settings.paused is None and queue.pending_total]
    oldest = max(served, key=lambda queue: queue.oldest_ready_age, default=None)
    waiting = sum(queue.pending_total for queue in overview.queues)
    history = overview.history
    if history is None:
        return Metrics(_get_oldest_age_s(oldest), _get_queue_name(oldest), waiting, None, None, None, "")
    done, came = _sum_recent(history.completed, RATE_INTERVALS), _sum_recent(history.submitted, RATE_INTERVALS)
    shown = trim_history(history)
    length_s = history.step * RATE_INTERVALS
    return Metrics(
        _get_oldest_age_s(oldest), _get_queue_name(oldest), waiting, came / length_s, done / length_s, _compute_failed_percent(history), _describe_trend(history, waiting),
        build_sparkline(shown.waiting), build_sparkline(shown.completed), build_sparkline(shown.failed), build_sparkline(shown.oldest),
    )  # fmt: skip


def _get_oldest_age_s(queue: QueueInfo | None) -> float:
    return 0.0 if queue is None else queue.oldest_ready_age


def _get_queue_name(queue: QueueInfo | None) -> str:
    return "" if queue is None else queue.name


def _sum_recent(values: Sequence[int | None], steps: int) -> int:
    """Of the last steps that are over."""
    return sum(value or 0 for value in values[-1 - steps : -1])


def _compute_failed_percent(history: History) -> float | None:
    failed, done = _sum_recent(history.failed, TREND_INTERVALS), _sum_recent(history.completed, TREND_INTERVALS)
    return 100 * failed / (failed + done) if failed + done else None


def _describe_trend(history: History, waiting: int) -> str:
    """Over TREND_STEPS, as long as the last minute goes the same way."""
    if not waiting:
        return "no backlog"
    if len(history.waiting) <= TREND_INTERVALS or waiting < TREND_TASKS_MIN:
        return ""
    before, lately = history.waiting[-1 - TREND_INTERVALS], history.waiting[-1 - RATE_INTERVALS]
    if before is None or lately is None:
        return ""
    fewer_a_second = (before - waiting) / (TREND_INTERVALS * history.step)
    if before - waiting > waiting * TREND_CHANGE_MIN and lately > waiting:
        return f"clears in about {format_rough_duration(waiting / fewer_a_second)}"
    return "growing" if waiting - before > before * TREND_CHANGE_MIN and lately < waiting else "steady"
