"""Compares the journal of a run with that of each operation's plain run, and describes every difference."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby

from tests.simulation.combination.journal import Journal
from tests.simulation.combination.library import LONG_WAIT_S
from tests.simulation.combination.rules import (
    Differs,
    Pauses,
    Rejected,
    Repeats,
    RepeatsWithNewKey,
    StopsEarly,
    find_allowances,
)
from tests.simulation.combination.setup import Setup


@dataclass(frozen=True)
class Trace:
    """The behaviour of one slot.

    Attributes:
        runs: For each run that got past the operation, the stored observations and that run's own. Either is None if
            the release did not contain the operation.
        effects: The description and the idempotency key of each effect.
    """

    runs: list[tuple[list | None, list | None]]
    effects: list[tuple[str, str]]

    @classmethod
    def read(cls, journal: Journal, slot: str) -> Trace:
        runs = [(stored.get(slot), seen.get(slot)) for _generation, stored, seen in journal.read("seen")]
        return cls(runs, [(effect, key) for owner, effect, key in journal.read("effect") if owner == slot])

    @property
    def observations(self) -> list[list]:
        """The observations with which each replay must agree."""
        firsts = [seen if stored is None else stored for stored, seen in self.runs]
        return [seen for seen in firsts if seen is not None]

    @property
    def error(self) -> str | None:
        """The error with which the operation ended in its first run, if any."""
        label, value = self.observations[0][-1]
        return value if label == "raised" else None


def is_rejection(message: str, rows: list[str]) -> bool:
    return any(all(word in message for word in rule.words) for rule in find_allowances(rows, Rejected))


def check_slot(trace: Trace, plain: Trace, rows: list[str], copies: int, is_abandoned: bool) -> Iterator[str]:
    """Check one operation, which ran ``copies`` times. ``rows`` names it and the circumstances."""
    may_stop = is_abandoned or bool(find_allowances(rows, StopsEarly))
    ignored = {label for rule in find_allowances(rows, Differs) for label in rule.labels}
    # A run that is about to pause can replay the stored observations although it has skipped some calls.
    for stored, seen in trace.runs[-1:] if find_allowances(rows, Pauses) else trace.runs:
        if stored is not None and seen is not None:
            yield from _compare("on replay", _without(seen, ignored), _without(stored, ignored), may_stop=False)
    expected = [entry[:2] for entry in _without(plain.observations[0], ignored)]
    for seen in trace.observations:
        is_rejected = bool(seen) and seen[-1][0] == "raised" and is_rejection(seen[-1][1], rows)
        may_stop |= is_rejected
        actual = [entry[:2] for entry in _without(seen[:-1] if is_rejected else seen, ignored)]
        yield from _compare("unlike the plain run", actual, expected, may_stop)
    yield from _check_effects(trace, plain, copies, may_stop, rows)


def check_compensations(journal: Journal, has_completed: bool, generations: int) -> Iterator[str]:
    """Check that a task is compensated exactly if it did not complete, for the steps of its last generation."""
    compensated = {tuple(entry) for entry in journal.read("compensation")}
    started = {tuple(entry) for entry in journal.read("to compensate")}
    if has_completed and compensated:
        yield "a completed task was compensated"
    if not has_completed and generations == 1 and started - compensated:
        yield "a step was not compensated"


def check_log(journal: Journal, setup: Setup) -> Iterator[str]:
    """Check that a completed task has stored each line once, or in each run. Only an interrupted run can lose one."""
    [(lines,)] = journal.read("log")
    expected = [*(f"begin-{generation + 1}" for generation in range(setup.generations)), "end"]
    is_interrupted = setup.crashes or setup.interruptions or setup.bug or setup.resolution
    # A plain task logs in each run, and one with an unchecked history runs again after each wait.
    stored = lines if setup.is_checked else [line for line, _repeats in groupby(lines)]
    if (lines[-1:] != ["end"] or lines != sorted(lines)) if is_interrupted else stored != expected:
        yield f"the stored log has {lines}"


def check_rate_limit(journal: Journal) -> Iterator[str]:
    """Check that no more calls have started than the limit has allowed since the broker started.

    Two calls can start closer together than the limit's interval, because a call may start long after its admission.
    """
    # A thread can write its entry after another thread that read the clock later.
    for earlier_calls, (started_s,) in enumerate(sorted(journal.read("limited call"))):
        if started_s < earlier_calls * LONG_WAIT_S["simulated"]:
            yield "a call exceeded the rate limit"


def _without(seen: list, labels: set[str]) -> list:
    return [entry for entry in seen if entry[0] not in labels]


def _compare(context: str, actual: list, expected: list, may_stop: bool) -> Iterator[str]:
    for (label, *value), (expected_label, *expected_value) in zip(actual, expected, strict=False):
        if label != expected_label:
            yield f"{context}, saw {label} {value[-1]} instead of {expected_label}"
            return
        if value != expected_value:
            yield f"{context}, {label} is {value[-1]} instead of {expected_value[-1]}"
    if len(actual) > len(expected):
        yield f"{context}, the operation got further"
    elif len(actual) < len(expected) and not may_stop:
        yield f"{context}, the operation stopped early"


def _check_effects(trace: Trace, plain: Trace, copies: int, may_stop: bool, rows: list[str]) -> Iterator[str]:
    expected = Counter(effect for effect, _key in plain.effects * copies)
    distinct = Counter(effect for effect, _key in set(trace.effects))
    may_change_key = bool(find_allowances(rows, RepeatsWithNewKey))
    for effect in distinct - expected:
        if not (may_change_key and effect in expected):
            yield f"the effect `{effect}` happened too often, under different idempotency keys"
    if not may_stop:
        for effect in expected - distinct:
            yield f"the effect `{effect}` is missing"
    if not find_allowances(rows, Repeats):
        for (effect, _key), count in Counter(trace.effects).items():
            if count > 1:
                yield f"the effect `{effect}` was repeated"
