"""Decides which of a series of inspections' problems are new enough to log."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from tq.client.models import FailureGroup
from tq.diagnosis import rules
from tq.diagnosis.findings import Problem
from tq.diagnosis.inspection import Inspection

REMINDER_S: Final = 3600.0
TRANSIENT_CODES: Final = ("no_worker", "no_leader", "unchecked")
"""An ordinary restart causes these, so two consecutive inspections must find them."""


class _Known(NamedTuple):
    """How many problems of one code and subject were reported, and when."""

    reported: int
    reported_s: float


class ProblemNews:
    """Reports a problem when it appears, when more tasks have died of it, and hourly while it is urgent."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, str], _Known] = {}
        self._deaths: dict[tuple[str, ...], FailureGroup] | None = None

    def update(self, inspection: Inspection, *, now_s: float, watched_since: float) -> list[Problem]:
        """Return the problems to log.

        Args:
            now_s: The time on a monotonic clock.
            watched_since: A Unix time. Earlier deaths were probably logged by another process, so they share one line.
        """
        gaps = inspection.list_gaps()
        # Deaths have their own rules, and a queue is paused only on purpose.
        states = [each for each in inspection.list_problems() if each.code not in ("dead", "paused")]
        news = list(self._update_states([*states, *gaps], now_s, is_complete=not gaps))
        if (deaths := inspection.list_deaths()) is not None:
            news += self._update_deaths(deaths, watched_since)
        return news

    def _update_states(self, problems: list[Problem], now_s: float, *, is_complete: bool) -> Iterator[Problem]:
        by_key: dict[tuple[str, str], list[Problem]] = {}
        for problem in problems:
            by_key.setdefault((problem.code, problem.about), []).append(problem)
        previous = self._known
        self._known = {} if is_complete else dict(previous)  # A problem that could not be checked has not ended.
        for key, alike in by_key.items():
            reported, reported_s = previous.get(key, (0, now_s))
            is_reminder_due = now_s >= reported_s + REMINDER_S and any(each.urgency == "now" for each in alike)
            if key not in previous and key[0] in TRANSIENT_CODES:
                self._known[key] = _Known(0, now_s)
            elif len(alike) > reported or is_reminder_due:
                self._known[key] = _Known(len(alike), now_s)
                yield from alike
            else:
                self._known[key] = _Known(len(alike), reported_s)

    def _update_deaths(self, deaths: list[tuple[FailureGroup, Problem]], watched_since: float) -> list[Problem]:
        previous, self._deaths = self._deaths, {_identify(group): group for group, _problem in deaths}
        unhandled = [
            (group, problem) for group, problem in deaths if group.dead > group.handled or group.has_only_rollbacks
        ]
        if previous is not None:
            return [problem for group, problem in unhandled if _has_new_death(previous.get(_identify(group)), group)]
        new = [problem for group, problem in unhandled if (group.last_at or 0) >= watched_since]
        old = [problem for group, problem in unhandled if (group.last_at or 0) < watched_since]
        return new + (old if len(old) <= 1 else [_summarize(old)])


def _identify(group: FailureGroup) -> tuple[str, ...]:
    return group.queue, group.type, group.error, group.place


def _has_new_death(before: FailureGroup | None, group: FailureGroup) -> bool:
    if (
        before is None
        or group.has_only_rollbacks > before.has_only_rollbacks
        or group.dead - group.handled > before.dead - before.handled
    ):
        return True
    # A purge or a retry can hide a death from the count. Without retrying tasks, the latest failure was a death.
    is_later = (group.last_at or 0) > (before.last_at or 0)
    return is_later and not group.retrying and group.handled <= before.handled


def _summarize(deaths: list[Problem]) -> Problem:
    count = sum(problem.count for problem in deaths)
    return rules.EARLIER_DEATHS.find(count=count, errors=len(deaths)).problem
