"""What the overview says first: whether all is well, in one sentence, and the four numbers below it."""

from __future__ import annotations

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
KEPT: Final = "What was accepted is kept."
ALIKE_MAX: Final = 2
STOPS_ALL: Final = ("not_formed", "removed", "no_majority", "no_leader")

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
            return Verdict("well", "All is well.", said)
        count = len(problems)
        return Verdict(
            "later",
            "Everything is running.",
            f"{said} {count} thing{'' if count == 1 else 's'} can wait until morning.",
        )
    first = next((problem for problem in urgent if problem.code in STOPS_ALL), problems[0])
    if first.code in STOPS_ALL:
        text, more = first.text.partition(": ")[::2]
        return Verdict("now", f"{text}.", f"{capitalized(more)}. {KEPT}")
    down = [problem for problem in urgent if problem.code == "node_down"]
    if down:
        names = " and ".join(problem.about for problem in down)
        lose = overview.status.get("may_lose") or 0
        rest = "One more may fail." if lose == 1 else f"{lose} more may fail." if lose else "No other may fail now."
        return Verdict("now", f"{names} {'is' if len(down) == 1 else 'are'} down, the others go on.", rest)
    more_urgent = sum(1 for problem in urgent if problem is not first)
    others = f" {more_urgent} more need{'s' if more_urgent == 1 else ''} somebody." if more_urgent else ""
    text, more = _sentence(first).partition(", and ")[::2]
    return Verdict(
        "now",
        text if text.endswith(".") else f"{text}.",
        f"{capitalized(more)} Nothing is lost.{others}".strip(),
        first.since,
    )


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
        waits = f"the oldest has waited for {plain(numbers.oldest_s)}"
    else:
        waits = "only paused queues wait" if numbers.waiting else "nothing waits"
    if numbers.done_rate:
        speed = _speed(numbers.done_rate)
        return f"{speed}, {waits}." if numbers.oldest_queue else f"{speed}, and {waits}."
    return f"{capitalized(waits)}." if overview.queues else "There are no tasks yet."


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
        return "empty"
    if len(history.waiting) <= TREND_STEPS or waiting < FEW:
        return ""
    before, lately = history.waiting[-1 - TREND_STEPS], history.waiting[-1 - LATELY_STEPS]
    if before is None or lately is None:
        return ""
    fewer_a_second = (before - waiting) / (TREND_STEPS * history.step)
    if before - waiting > waiting * NOTABLE and lately > waiting:
        return f"empty in {plain(waiting / fewer_a_second)}"
    return "growing" if waiting - before > before * NOTABLE and lately < waiting else "as many as before"
