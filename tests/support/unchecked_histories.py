"""Creates the kinds of step histories that tasks began until 0.15.0, and that workers still continue."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tq.durable.history.rules import HistoryRule
from tq.durable.replay.step_log import StepLog
from tq.model.step_record import EMPTY_ROW, STRICT_ROW, with_extras


@contextmanager
def beginning_unchecked_histories() -> Iterator[None]:
    """Omit the START row from each history that a function begins in this process, unless it is durable."""
    apply_rule = StepLog.apply_rule

    def apply_without_start(step_log: StepLog, rule: HistoryRule) -> None:
        if rule.is_durable:
            apply_rule(step_log, rule)
        else:
            step_log.rule = rule

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StepLog, "apply_rule", apply_without_start)
        yield


@pytest.fixture
def unchecked_histories() -> Iterator[None]:
    with beginning_unchecked_histories():
        yield


@pytest.fixture
def lenient_histories(monkeypatch: pytest.MonkeyPatch) -> None:
    """Begin the checked histories of 0.14.0, which are not strict."""
    apply_rule = StepLog.apply_rule

    def apply_leniently(step_log: StepLog, rule: HistoryRule) -> None:
        apply_rule(step_log, rule)
        if STRICT_ROW in step_log._leading_rows:
            step_log._leading_rows.remove(STRICT_ROW)
            step_log.history.is_strict = False

    monkeypatch.setattr(StepLog, "apply_rule", apply_leniently)


@pytest.fixture
def histories_of_0_15(monkeypatch: pytest.MonkeyPatch) -> None:
    """Begin the strict histories of 0.15.0, whose threads may read the clock and call ``patched``."""
    apply_rule = StepLog.apply_rule

    def apply_without_shields(step_log: StepLog, rule: HistoryRule) -> None:
        apply_rule(step_log, rule)
        if STRICT_ROW in (rows := step_log._leading_rows):
            rows[rows.index(STRICT_ROW)] = with_extras(EMPTY_ROW, is_strict=True)
            step_log.history.has_shields = False

    monkeypatch.setattr(StepLog, "apply_rule", apply_without_shields)
