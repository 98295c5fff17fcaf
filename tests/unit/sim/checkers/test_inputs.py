"""The judge of results that tasks take from others."""

from __future__ import annotations

from typing import Any

import pytest

from tq.model.task_spec import ON_DONE, ON_SUCCESS
from tq.sim.checkers.history_records import FinalState, Grant, History, InputsReceived, Submit
from tq.sim.checkers.inputs import check_inputs
from tq.sim.checkers.tasks import group_by_task

GOOD = ("a", "completed", "result of a")
BAD = ("b", "dead", None)


def breaches(*rows: Any, came: bool = True) -> list[str]:
    """c needs the success of a, and the end of b, which failed; it takes from both."""
    history = History()
    for id, after in (("a", []), ("b", []), ("c", [["a", ON_SUCCESS], ["b", ON_DONE]])):
        takes = [parent for parent, _ in after]
        history.submits.append(Submit("c1", 1, 2, 1, id, "", "t", "q", 0, False, "created", after=after, takes=takes))
    history.finals += [
        FinalState("a", "completed", 7, 1, 0, None, "result of a", ()),
        FinalState("b", "dead", 8, 1, 0, None, None, ()),
    ]
    history.grants.append(Grant("w1", 3, 4, 1, "c", 9, 1, 0, False, (None,), came))
    history.inputs_received += [InputsReceived("c", 9, rows)] if came else []
    return [breach.message for breach in check_inputs(history, group_by_task(history))]


def test_what_is_right() -> None:
    assert breaches(GOOD, BAD) == []
    assert breaches(GOOD, ("z", "cancelled", None)) == [], "b was skipped because of z"


@pytest.mark.parametrize(
    ("rows", "what"),
    [
        ([GOOD], "got rows of 1"),
        ([("a", "dead", None), BAD], "needs the success of a, and was told that a is dead"),
        ([("a", "completed", "other"), BAD], "got 'other' of a"),
        ([GOOD, ("b", "completed", "x")], "got 'x' of b, which is dead"),
        ([GOOD, ("a", "completed", "result of a")], "takes from b, and got the result of a"),
        ([GOOD, ("b", "dead", "x")], "got a result of b, which is dead"),
    ],
)
def test_what_is_wrong(rows: list[Any], what: str) -> None:
    (message,) = breaches(*rows)
    assert what in message


def test_none_came() -> None:
    assert breaches(came=False) == ["fence 9 came without results of others"]
