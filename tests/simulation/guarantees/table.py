"""Crosses the guides' guarantees with ordinary events and options.

A *row* is one guarantee and one event. A case of a row passes if the guarantee holds, if tq rejects its options, or if
the guides state the exception.
"""

import random
from collections.abc import Iterator
from typing import Any

from tests.simulation.guarantees.case import OPTIONS, Case, Options
from tests.simulation.guarantees.checks import GUARANTEES
from tests.simulation.guarantees.events import EVENTS, Site
from tq import App
from tq.errors import ConfigError, InvalidRequest
from tq.testing import cluster

ROWS = [(name, event) for event in EVENTS for name, guarantee in GUARANTEES.items() if event in guarantee.events]
PAIRS = 5
EVENT_AT_S = 5
SETTLE_S = 160


def play(seed: int) -> int:
    """Check one row with every option and some random pairs. Consecutive seeds cover all rows."""
    chance = random.Random(seed)
    pairs = [chance.choice(OPTIONS) | chance.choice(OPTIONS) for _ in range(PAIRS)]
    return check_row(*ROWS[seed % len(ROWS)], OPTIONS + pairs, seed)


def check_row(name: str, event_name: str, choices: list[dict[str, Any]], seed: int = 0) -> int:
    """Return the number of cases that tq has accepted. Raise an ``ExceptionGroup`` if any breaks the guarantee."""
    guarantee, event, app = GUARANTEES[name], EVENTS[event_name], App()
    combinations = [Options(**choice | guarantee.options) for choice in choices]
    # Both are values of the option `unique`.
    combinations = [options for options in combinations if not (options.uses("unique") and options.uses("debounce"))]
    with cluster(1, seed=seed, check=False) as simulation:
        cases = [Case(app, simulation, f"case{number}", options) for number, options in enumerate(combinations)]
        site = Site(simulation, app, cases)
        simulation.advance(1)
        checks = {}
        for case in cases:
            case.first_error, case.is_blocked = event.first_error, event.is_blocked
            try:
                next(check := guarantee.check(case))
            except InvalidRequest, ConfigError:
                assert case.options != Options(**guarantee.options), "the check itself is invalid"
            else:
                checks[case] = check
        simulation.advance(EVENT_AT_S)
        errors = list(_resume(checks).values())
        event.occur(site)
        simulation.advance(SETTLE_S)
        errors += [error for case, error in _resume(checks).items() if not _is_exception(event_name, case)]
    if errors:
        raise ExceptionGroup(f"{name} does not hold after the event {event_name!r}", errors)
    return len(checks)


def _resume(checks: dict[Case, Iterator[None]]) -> dict[Case, AssertionError]:
    errors = {}
    for case, check in checks.items():
        try:
            next(check, None)
        except AssertionError as error:
            error.add_note(f"{case.options}\n{case.runs}")
            errors[case] = error
    return errors


def _is_exception(event: str, case: Case) -> bool:
    """Return whether the manual states that the guarantee does not cover this case."""
    options = case.options
    if event == "silent worker":  # A timeout can use an attempt before tq notices the loss.
        statuses = [handle.status() for handle in case.handles.values()]
        return bool(options.timeout) and any(status.attempt > 1 or status.state == "dead" for status in statuses)
    return False
