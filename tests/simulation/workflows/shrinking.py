"""Reduces a failing case to one that has the same kind of violation, and from which nothing can be removed."""

from collections.abc import Iterator
from typing import Any

import attrs

from tests.simulation.workflows.cases import Case
from tests.simulation.workflows.exceptions import is_ambiguous
from tests.simulation.workflows.expressions import Call, Chain, Group, calls_in, walk
from tests.simulation.workflows.scenario import Report, play

PLAYS_MAX = 400


def shrink(case: Case, report: Report) -> tuple[Case, Report]:
    assert report.violation
    kind, tried, position = report.violation.kind, {case}, 0
    while len(tried) < PLAYS_MAX:
        # Continue after the last success, because the simplifications before it have just been in vain.
        candidates = list(enumerate(_simpler(case)))
        for index, candidate in candidates[position:] + candidates[:position]:
            if candidate in tried or not _is_valid(candidate):
                continue
            tried.add(candidate)
            outcome = play(candidate)
            if outcome.violation and outcome.violation.kind == kind:
                case, report, position = candidate, outcome, index
                break
        else:
            break
    return case, report


def _simpler(value: Any) -> Iterator[Any]:
    """Yield each variant of a case, or of a piece of it, that is simpler in one respect. The boldest come first."""
    if isinstance(value, tuple):
        yield from ((*value[:index], *value[index + 1 :]) for index in range(len(value)))
        for index, item in enumerate(value):
            yield from ((*value[:index], simpler, *value[index + 1 :]) for simpler in _simpler(item))
    elif attrs.has(type(value)):
        if isinstance(value, Chain):
            yield from (inner for inner in walk(value) if isinstance(inner, Chain) and inner is not value)
        fields = attrs.fields(type(value))
        for field in fields:
            if field.default is not attrs.NOTHING and getattr(value, field.name) != field.default:
                yield attrs.evolve(value, **{field.name: field.default})
        for field in fields:
            yield from (attrs.evolve(value, **{field.name: item}) for item in _simpler(getattr(value, field.name)))
        if isinstance(value, Group):
            yield from calls_in(value)


def _is_valid(case: Case) -> bool:
    """Return whether the generator could have produced the case."""
    for item in walk(case.workflow):
        match item:
            case Chain(steps=()) | Group(members=()) | Call(is_shared=True, key=None):
                return False
    if case.root and case.root.body is None:
        return False
    has_rival = any(action.verb == "submit a task with the order key" for action in case.actions)
    return not is_ambiguous(case.workflow) and (not has_rival or bool(case.root and case.root.key))
