"""Classifies the differences between two runs of one program."""

from collections import Counter
from typing import NamedTuple

from tests.tools.differential.programs import Program

OUTCOME = "outcome"


class Event(NamedTuple):
    action_count: int  # The number of the program's actions that preceded the event.
    kind: str
    name: str
    detail: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name} {self.detail}".strip() + f" ({self.action_count})"


def subtract(events: list[Event], others: list[Event]) -> list[Event]:
    return list((Counter(events) - Counter(others)).elements())


def classify(program: Program, old: list[Event], new: list[Event]) -> set[str]:
    """Return the kinds of difference. Each has the action after which the runs diverge, and one consequence."""
    different = subtract(old, new) + subtract(new, old)
    if not different:
        return set()
    before, after = (Counter((event.kind, event.name) for event in run) for run in (old, new))
    changes = {f"fewer {kind}" for kind, _ in before - after if kind != OUTCOME}
    changes |= {f"more {kind}" for kind, _ in after - before if kind != OUTCOME}
    changes |= _compare_outcomes(old, new)
    if not changes:
        has_same_details = Counter(event[1:] for event in old) == Counter(event[1:] for event in new)
        changes = {"other timing" if has_same_details else "other values"}
    if program.interruption is not None:
        return {f"after an interrupted attempt: {change}" for change in changes}
    verbs = ["submit", *(action.verb for action in program.actions)]
    return {f"after {verbs[min(different).action_count]}: {change}" for change in changes}


def _compare_outcomes(old: list[Event], new: list[Event]) -> set[str]:
    before, after = ({event.name: event.detail for event in run if event.kind == OUTCOME} for run in (old, new))
    changes = set()
    for name in before.keys() & after.keys():
        was, now = before[name], after[name]
        if was != now:
            change = f"{was.split()[0]} -> {now.split()[0]}"
            if change == "result -> result":
                change = "shorter result" if len(now) < len(was) else "other result"
            changes.add(f"{name.split()[0]}: {change}")
    return changes
