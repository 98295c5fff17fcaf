"""The rows of a durable task's step table."""

import pytest

from tq.client.models import TaskInfo
from tq.client.operations.steps import StepInfo
from tq.client.task_records import RunningStep
from tq.web.api.steps import StepTable, add_running_steps, build_rows
from tq.web.svg.timeline import ROWS_MAX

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


def test_timeline_keeps_short_failed_and_running_steps() -> None:
    steps = [StepInfo(str(at), "step", "slow", at, at + 1.0, "completed") for at in range(ROWS_MAX + 10)]
    steps += [StepInfo("f", "step", "ship", 70.0, 70.0, "failed"), StepInfo("r", "step", "notify", 71.0)]
    timeline = StepTable(build_rows(steps, {}, 71.1), 0, False, is_running=True).timeline
    assert timeline is not None
    assert len(timeline.rows) == ROWS_MAX
    assert [(row.name, row.state) for row, _bars in timeline.rows[-2:]] == [("ship", "dead"), ("notify", "running")]


def test_timeline_shows_no_running_step_for_a_stopped_task() -> None:
    timeline = StepTable(build_rows([StepInfo("1", "step", "charge", 1.0, undo="u")], {}, 9.0), 0, False).timeline
    assert timeline is not None
    assert timeline.rows[0][0].state != "running"


@pytest.mark.parametrize(
    ("recorded", "is_added"),
    [
        pytest.param(StepInfo("1", "step", "fetch", 100.0, undo="u"), False, id="start recorded"),
        pytest.param(StepInfo("1", "step", "fetch", 100.1, 199.0, "completed"), False, id="just finished"),
        pytest.param(StepInfo("1", "step", "fetch", 100.0, 102.0, "completed"), True, id="parallel call"),
        pytest.param(StepInfo("1", "step", "other", 100.0, 199.0, "completed"), True, id="other step"),
    ],
)
def test_running_step_is_listed_once(recorded: StepInfo, is_added: bool) -> None:
    assert len(add_running_steps([recorded], [RunningStep("fetch", 100.0)], now=200.0)) == 1 + is_added


def test_rerun_is_offered_only_before_compensated_steps() -> None:
    undo = TaskInfo("u", "refund", "q", "completed", 150)
    steps = [StepInfo(name, "step", name, 1.0, 2.0, "completed", undo=name) for name in ("look", "charge", "send")]
    assert [row.can_rerun_from for row in build_rows(steps, {"charge": undo}, 3.0)] == [True, True, False]
    assert all(row.can_rerun_from for row in build_rows(steps, {}, 3.0))


@pytest.mark.parametrize(
    ("awaited", "expected"),
    [
        ([["t1"]], [("send", False)]),
        ([["t1"], ["t2"]], [("send", False), ("send", False)]),
        ([["t1"], ["t1"], ["t1"]], [("send", True), ("send (wait)", False), ("send (wait)", False)]),
        ([["t1", "t2"], ["t2"]], [("send", False), ("send (wait)", False)]),
        ([["t1"], ["t2"], ["t1", "t2"]], [("send", False), ("send", False), ("send (wait)", False)]),
    ],
)
def test_wait_for_a_child_does_not_look_like_a_second_run(
    awaited: list[list[str]], expected: list[tuple[str, bool]]
) -> None:
    steps = [StepInfo(str(at), "task", "send", 100.0, tasks=tuple(ids)) for at, ids in enumerate(awaited)]
    assert [(row.label, row.is_awaited_later) for row in build_rows(steps, SAMPLES, now=200.0)] == expected
