"""The ``taken`` rule: a task receives exactly the results of its inputs."""

from typing import Any

import pytest

from tq.model.task_spec import ON_DONE, ON_SUCCESS
from tq.sim.checkers.history_records import FinalState, Grant, History, InputsReceived, Submit
from tq.sim.checkers.inputs import check_inputs
from tq.sim.checkers.tasks import group_by_task

GOOD = ("a", "completed", "result of a")
BAD = ("b", "dead", None)


def violations(*rows: Any, arrived: bool = True) -> list[str]:
    """Check the inputs received by task c, which depends on a (completed) and b (failed)."""
    history = History()
    for id, after in (("a", []), ("b", []), ("c", [["a", ON_SUCCESS], ["b", ON_DONE]])):
        takes = [parent for parent, _ in after]
        history.submits.append(Submit("c1", 1, 2, 1, id, "", "t", "q", 0, False, "created", after=after, takes=takes))
    history.finals += [
        FinalState("a", "completed", 7, 1, 0, None, "result of a", ()),
        FinalState("b", "dead", 8, 1, 0, None, None, ()),
    ]
    history.grants.append(Grant("w1", 3, 4, 1, "c", 9, 1, 0, False, (None,), arrived))
    history.inputs_received += [InputsReceived("c", 9, rows)] if arrived else []
    return [violation.message for violation in check_inputs(history, group_by_task(history))]


def test_correct_inputs_are_accepted() -> None:
    assert violations(GOOD, BAD) == []
    assert violations(GOOD, ("z", "cancelled", None)) == [], "b was skipped because of z"


@pytest.mark.parametrize(
    ("rows", "what"),
    [
        ([GOOD], "2 inputs, but received 1"),
        ([("a", "dead", None), BAD], "received a in state dead"),
        ([("a", "completed", "other"), BAD], "'other' from a"),
        ([GOOD, ("b", "completed", "x")], "'x' from b, which is dead"),
        ([GOOD, ("a", "completed", "result of a")], "a instead of b"),
        ([GOOD, ("b", "dead", "x")], "result from b, which is dead"),
    ],
)
def test_incorrect_inputs_are_reported(rows: list[Any], what: str) -> None:
    (message,) = violations(*rows)
    assert what in message


def test_missing_inputs_are_reported() -> None:
    assert violations(arrived=False) == ["the grant with fence 9 had no inputs"]
