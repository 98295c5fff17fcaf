"""What the overview says first: whether all is well, in one sentence, and the four numbers below it."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final, Literal

import attrs

from tq.client.models import History, QueueInfo
from tq.observability.node_diagnostics import Problem
from tq.util.time_format import plain
from tq.web.overview import Overview
from tq.web.svg.charts import Line, known, spark

LATELY_STEPS: Final = 6
"""Of a history: a minute, in which rates are measured."""
TREND_STEPS: Final = 30
FEW: Final = 5
"""Of these no trend is told."""
NOTABLE: Final = 0.1
"""A trend changes by this share within its time."""
RARE: Final = 0.1
"""Tasks a second; fewer are told by the minute."""
KEPT: Final = "Tasks that were already accepted remain stored."
ALIKE_MAX: Final = 2
STOPS_ALL: Final = {
    "not_formed": ("The cluster has not formed yet.", "It accepts no tasks until its other nodes have started."),
    "removed": ("This node was removed from the cluster.", "Its data is out of date. Open the web UI of another node."),
    "no_majority": ("The cluster has no quorum.", "It accepts no tasks, and this page may be out of date."),
    "no_leader": ("The cluster has no leader.", "It accepts no tasks until a leader is elected."),
}
"""The headline and its explanation for each problem that makes the cluster unavailable."""

Mood = Literal["well", "later", "now"]


@attrs.frozen
class Verdict:
    """since: epoch seconds, where it is known."""

    mood: Mood
    text: str
    more: str = ""
    since: float | None = None


def verdict(overview: Overview, numbers: Numbers) -> Verdict:
    problems = overview.problems
    urgent = [problem for problem in problems if problem.urgency == "now"]
    if not urgent:
        said = _well(overview, numbers)
        if not problems:
            return Verdict("well", "Healthy.", said)
        return Verdict("later", f"Running, with {counted(len(problems), 'non-urgent problem')}.", said)
    first = next((problem for problem in urgent if problem.code in STOPS_ALL), problems[0])
    if first.code in STOPS_ALL:
        text, more = STOPS_ALL[first.code]
        return Verdict("now", text, f"{more} {KEPT}")
    down = [problem for problem in urgent if problem.code == "node_down"]
    if down:
        names = " and ".join(problem.about for problem in down)
        rest = f"The cluster is still available. {fault_tolerance(overview.status.get('may_lose') or 0)}"
        return Verdict("now", f"Node {names} is down." if len(down) == 1 else f"Nodes {names} are down.", rest)
    more_urgent = sum(1 for problem in urgent if problem is not first)
    others = f" {counted(more_urgent, 'more urgent problem')}." if more_urgent else ""
    text, more, *_ = *re.split(r"\. |, and ", _sentence(first), maxsplit=1), ""
    return Verdict(
        "now",
        text if text.endswith(".") else f"{text}.",
        f"{capitalized(more)} No tasks were lost.{others}".strip(),
        first.since,
    )


def fault_tolerance(failures: int) -> str:
    """Return a sentence that states how many node failures the cluster tolerates."""
    return f"Tolerates {counted(failures, 'node failure')}." if failures else "Cannot tolerate a node failure."


def counted(number: int, noun: str) -> str:
    """Return a count with its noun, such as ``1 task`` or ``1,200 tasks``."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def foremost(problems: Sequence[Problem], most: int) -> list[Problem]:
    """The worst, but so that many of one kind do not hide the others."""
    of_kind: Counter[str] = Counter()
    places = []
    for at, problem in enumerate(problems):
        places.append((of_kind[problem.code] >= ALIKE_MAX, at))
        of_kind[problem.code] += 1
    return [problems[at] for at in sorted(at for _is_more, at in sorted(places)[:most])]


def _sentence(problem: Problem) -> str:
    text = capitalized(str(problem)) if problem.about == "" else str(problem)
    return text if text.endswith(".") else f"{text}."


def capitalized(text: str) -> str:
    """Names stay as they are, so only for what does not begin with one."""
    return text[:1].upper() + text[1:]


def _well(overview: Overview, numbers: Numbers) -> str:
    if numbers.oldest_queue:
        waits = f"The oldest pending task has waited {plain(numbers.oldest_s)}."
    else:
        waits = "Only paused queues have pending tasks." if numbers.waiting else "No tasks are pending."
    if numbers.done_rate:
        return f"Completing {_speed(numbers.done_rate)}. {waits}"
    return waits if overview.queues else "There are no tasks yet."


def _speed(rate: float) -> str:
    if rate >= RARE:
        return f"{rate:,.{0 if rate >= 10 else 1}f} tasks/s"
    return f"{rate * 60:.0f} task{'' if round(rate * 60) == 1 else 's'}/min"


@attrs.frozen
class Numbers:
    """Rates are of the last minute. None: nobody knows. failing: of a hundred
    attempts. trend: what becomes of what waits."""

    oldest_s: float
    oldest_queue: str
    waiting: int
    in_rate: float | None
    done_rate: float | None
    failing: float | None
    trend: str
    waiting_line: Line | None = None
    done_line: Line | None = None
    failed_line: Line | None = None
    oldest_line: Line | None = None


def numbers(overview: Overview) -> Numbers:
    served = [queue for queue in overview.queues if queue.settings.paused is None and queue.pending_total]
    oldest = max(served, key=lambda queue: queue.oldest_ready_age, default=None)
    waiting = sum(queue.pending_total for queue in overview.queues)
    history = overview.history
    if history is None:
        return Numbers(_age(oldest), _name(oldest), waiting, None, None, None, "")
    done, came = _sum(history.completed, LATELY_STEPS), _sum(history.submitted, LATELY_STEPS)
    shown = known(history)
    length_s = history.step * LATELY_STEPS
    return Numbers(
        _age(oldest), _name(oldest), waiting, came / length_s, done / length_s, _share(history), _trend(history, waiting),
        spark(shown.waiting), spark(shown.completed), spark(shown.failed), spark(shown.oldest),
    )  # fmt: skip


def _age(queue: QueueInfo | None) -> float:
    return 0.0 if queue is None else queue.oldest_ready_age


def _name(queue: QueueInfo | None) -> str:
    return "" if queue is None else queue.name


def _sum(values: Sequence[int | None], steps: int) -> int:
    """Of the last steps that are over."""
    return sum(value or 0 for value in values[-1 - steps : -1])


def _share(history: History) -> float | None:
    failed, done = _sum(history.failed, TREND_STEPS), _sum(history.completed, TREND_STEPS)
    return 100 * failed / (failed + done) if failed + done else None


def _trend(history: History, waiting: int) -> str:
    """Over TREND_STEPS, as long as the last minute goes the same way."""
    if not waiting:
        return "no backlog"
    if len(history.waiting) <= TREND_STEPS or waiting < FEW:
        return ""
    before, lately = history.waiting[-1 - TREND_STEPS], history.waiting[-1 - LATELY_STEPS]
    if before is None or lately is None:
        return ""
    fewer_a_second = (before - waiting) / (TREND_STEPS * history.step)
    if before - waiting > waiting * NOTABLE and lately > waiting:
        return f"clears in about {plain(waiting / fewer_a_second)}"
    return "growing" if waiting - before > before * NOTABLE and lately < waiting else "steady"
