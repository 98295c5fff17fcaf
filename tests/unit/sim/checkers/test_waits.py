"""Tests of the checker rules ``answer`` and ``asleep``."""

from typing import Any

import pytest

from tests.unit.sim.checkers.histories import Line, rules, submit
from tests.unit.statemachine.driver import Driver, id_of
from tq.model.enums import Outcome
from tq.sim.checkers.waits import find_missed_wakeups
from tq.statemachine import commands as c
from tq.store import keys
from tq.store.tables import Table


def answer(op: int, start: int, text: str, response: str | None) -> list[Line]:
    """Return the lines for completing a promise. If ``response`` is None, the request has no response."""
    lines: list[Line] = [{"op": op, "by": "a", "t": start, "call": "report", "items": [["a", 0, "complete", text]]}]
    return (
        lines
        if response is None
        else [*lines, {"op": op, "by": "a", "t": start + 1, "index": 11, "answers": [response]}]
    )


@pytest.mark.parametrize(
    ("completions", "is_kept"),
    [
        (("yes", "applied", "yes", "already"), True),
        (("yes", "applied", "no", "stale"), True),
        (("yes", "applied", "no", None), True),
        (("yes", "applied", "no", "applied"), False),
        (("yes", "applied", "no", "already"), False),
    ],
)
def test_promise_has_one_result(completions: tuple[Any, ...], is_kept: bool) -> None:
    first, one, second, two = completions
    found = rules(submit(1, 0, 5, index=5), answer(2, 10, first, one), answer(3, 20, second, two), drained=False)
    assert ("answer" not in found) == is_kept


def test_missed_wakeup_is_reported() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    ((id, fence),) = d.claim()
    d.submit(2)
    d.report(id, fence, Outcome.WAIT, [[[id_of(2), False]], None, True])
    assert find_missed_wakeups(d.txn) == []
    line = keys.children(id_of(2), 0)
    for row, _ in d.txn.scan(Table.KEYS, line, keys.prefix_end(line), 9):
        d.txn.delete(Table.KEYS, row)
    d.execute(c.Cancel([id_of(2)], 0))
    assert find_missed_wakeups(d.txn) == [
        f"asleep: task {id_of(1).hex()} is still suspended, although {id_of(2).hex()} has finished"
    ]
