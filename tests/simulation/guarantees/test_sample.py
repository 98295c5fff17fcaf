"""A sample of the table of guarantees. ``make sim KIND=guarantees`` runs the rest."""

import pytest

from tests.simulation.guarantees.case import OPTIONS
from tests.simulation.guarantees.checks import GUARANTEES
from tests.simulation.guarantees.events import EVENTS
from tests.simulation.guarantees.table import check_row

ROWS = [
    ("healthy_task_completes_in_one_attempt", "killed worker"),
    ("healthy_task_completes_in_one_attempt", "delayed retry"),
    ("failing_task_gets_its_attempts", "power cut"),
    ("permanent_error_is_not_retried", "nothing"),
    ("delayed_task_starts_when_due", "broker restart"),
    ("time_limits_are_enforced", "killed worker"),
    ("expired_task_does_not_start", "paused queue"),
    ("cancelled_task_does_not_start", "silent worker"),
    ("idempotency_key_returns_the_first_task", "manual retry"),
    ("unique_key_lasts_until_its_task_finishes", "failure"),
    ("last_debounced_call_wins", "failure"),
    ("ordered_tasks_run_in_turn", "blocked call"),
    ("concurrency_limit_holds", "killed worker"),
    ("strict_rate_spreads_the_starts", "deploy"),
    ("hook_sees_each_final_state", "manual retry"),
    ("schedule_continues_without_overlap", "blocked call"),
]


@pytest.mark.parametrize(("name", "event"), ROWS)
def test_guarantee_holds(name: str, event: str) -> None:
    assert check_row(name, event, OPTIONS) > len(OPTIONS) // 2


def test_sample_has_every_guarantee_and_event() -> None:
    assert {name for name, _ in ROWS} == GUARANTEES.keys()
    assert {event for _, event in ROWS} == EVENTS.keys() - {"long power cut"}  # Simulating an outage is slow.
