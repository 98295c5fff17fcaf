"""The rows of a durable task's step table."""

from __future__ import annotations

import pytest

from tq.client.models import TaskInfo
from tq.client.operations.steps import StepInfo
from tq.web.api.steps import build_rows
from tq.web.svg.charts import WIDTH

SAMPLES = {
    "t1": TaskInfo("t1", "delivered", "q", "completed", 150, ended_at=140.0),
    "t2": TaskInfo("t2", "allowed", "q", "waiting", 150),
}


@pytest.mark.parametrize(
    ("step", "state", "length"),
    [
        (StepInfo("1", "step", "charge", 100.0, 103.0, "completed"), "completed", 3.0),
        (StepInfo("1", "step", "charge", 100.0, 103.0, "failed"), "dead", 3.0),
        (StepInfo("1", "step", "charge", 190.0, undo="u"), "running", 10.0),
        (StepInfo("1", "sleep", "sleep", 100.0, 103.0), "completed", 3.0),
        (StepInfo("1", "sleep", "sleep", 100.0, 300.0), "waiting", 100.0),
        (StepInfo("1", "task", "delivered", 100.0, tasks=("t1",)), "completed", 40.0),
        (StepInfo("1", "task", "delivered", 100.0, 130.0, tasks=("t1",)), "expired", 30.0),
        (StepInfo("1", "task", "delivered", 100.0, 150.0, tasks=("t1",)), "completed", 40.0),
        (StepInfo("1", "task", "allowed", 100.0, tasks=("t2",)), "waiting", 100.0),
        (StepInfo("1", "task", "load", 100.0, tasks=("t1", "t2")), "waiting", 100.0),
        (StepInfo("1", "step", "charge", 300.0, 301.0, "completed"), "completed", 0.0),
    ],
)
def test_row_has_duration_and_state(step: StepInfo, state: str, length: float) -> None:
    """In the last case, a clock that is behind must not produce a negative duration."""
    (row,) = build_rows([step], SAMPLES, now=200.0)
    assert (row.state, row.duration_s) == (state, length)


def test_bars_stay_within_the_axis() -> None:
    rows = build_rows([StepInfo(str(at), "step", "s", at, at + 0.1, "completed") for at in range(500)], {}, 500.0)
    assert all(row.x >= 0 and row.x + row.width <= WIDTH for row in rows)
    assert [row.x for row in rows] == sorted(row.x for row in rows)


def test_rerun_is_offered_only_before_compensated_steps() -> None:
    undo = TaskInfo("u", "refund", "q", "completed", 150)
    steps = [StepInfo(name, "step", name, 1.0, 2.0, "completed", undo=name) for name in ("look", "charge", "send")]
    assert [row.can_rerun_from for row in build_rows(steps, {"charge": undo}, 3.0)] == [True, True, False]
    assert all(row.can_rerun_from for row in build_rows(steps, {}, 3.0))
