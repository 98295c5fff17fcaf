"""Compares the state machine with the reference model while a child's compensation is held."""

import pytest

from tests.simulation.statemachine.harness import START_MS, Harness
from tq.model import cleanup_rows
from tq.model.enums import STEP_HEADER, Feature, Outcome
from tq.model.step_record import SETTLED_ROW
from tq.model.task_spec import ON_DONE, Spec, encode
from tq.statemachine import commands as c

SESSION, SAGA, CHILD, UNDO = (name.ljust(16, b"\0") for name in (b"session", b"saga", b"child", b"undo"))
HOLD, END_CHILD = c.UndosHold([SAGA]), c.Cancel([CHILD], 0)


@pytest.mark.parametrize("commands", [[HOLD, END_CHILD], [END_CHILD, HOLD], [HOLD, HOLD, END_CHILD, HOLD]])
@pytest.mark.parametrize(
    "start", [{}, {"delay_ms": 5_000}, {"delay_ms": 50_000}, {"not_before_ms": START_MS + 5_000}], ids=str
)
def test_held_compensation_matches_the_model(start: dict[str, int], commands: list[c.Command]) -> None:
    pair = Harness()
    pair.apply([c.SessionOpen(SESSION, "w", ["echo", *Feature], ["default"])])
    pair.apply([c.Submit([encode(Spec(SAGA, "echo", b"")), encode(Spec(CHILD, "echo", b"", "idle"))])])
    ((_id, fence, _session),) = pair.apply([c.Claim(SESSION, 1, [], 1)]).granted
    undo = Spec(UNDO, "echo", b"", expires_in_ms=60_000, deadline_ms=70_000, **start)
    undo = undo._replace(headers=((STEP_HEADER, CHILD.hex()),), depends_on=((CHILD, ON_DONE),))
    rows = [(cleanup_rows.START_ROW, None), (b"step", encode(undo)), (SETTLED_ROW, None)]
    pair.apply([c.StepsAppend([[SAGA, fence, number, *row, False] for number, row in enumerate(rows)])])
    pair.apply([c.Report(SESSION, [[SAGA, fence, int(Outcome.FAIL), [["E", "m", "t"], True, None]]], 0)])
    for command in commands:
        pair.time_ms += 1_000
        pair.apply([command])
        pair.check()
    assert pair.model.tasks[UNDO].postponed_until > pair.time_ms
