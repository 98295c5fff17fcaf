"""Tests of promises: tasks that a caller completes instead of a worker."""

from typing import Any

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.errors import Conflict, InvalidRequest, InvalidState, NotFound, QueueFull
from tq.model.enums import FAIL, Outcome, SettleOutcome
from tq.model.task_spec import Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer

YES = [int(Outcome.COMPLETE), ["application/json", b"true"]]
NO = [int(Outcome.COMPLETE), ["application/json", b"false"]]
BROKEN = [FAIL, ["PromiseFailed", "nobody knows", ""]]
GONE = [FAIL, ["PromiseFailed", "she has left", ""]]
APPLIED, ALREADY = map(int, SettleOutcome)
COMPLETED, DEAD = 4, 8
DAY = limits.DAY_MS


def spec(n: int, **fields: Any) -> bytes:
    return encode(Spec(id_of(n), "allowed", b"", **{"promise": True, **fields}))


def create_promise(**fields: Any) -> Driver:
    """Return a driver in which task 2 waits for promise 1."""
    d = Driver()
    d.open_session()
    d.submit(2)
    ((id, fence),) = d.claim()
    assert d.execute(c.Submit([spec(1, **fields)]))[0][:2] == [0, 0], "created, waiting"
    d.report(id, fence, Outcome.WAIT, [[[id_of(1), True]], None, True])
    return d


def answer(d: Driver, promise: bytes, outcome: list[Any], by: str = "ana") -> Any:
    return d.execute(c.Settle(promise, outcome, by))


def test_first_promise_result_wins_and_wakes_waiters() -> None:
    d = create_promise()
    assert (d.claim(), d.view(1)["reason"]) == ([], "unanswered")
    assert answer(d, id_of(1), YES) == [APPLIED, COMPLETED]
    assert answer(d, spec(1), YES, by="bob") == [ALREADY, COMPLETED]
    assert isinstance(answer(d, id_of(1), NO), Conflict)
    assert isinstance(answer(d, id_of(1), BROKEN), Conflict)
    shown = d.view(1)
    assert (shown["state"], shown["result"], shown["worker"], shown["reason"]) == ("completed", b"true", "ana", None)
    assert d.state(2) == "pending"


def test_failed_promise_can_be_retried() -> None:
    d = create_promise()
    assert answer(d, id_of(1), BROKEN) == [APPLIED, DEAD]
    assert answer(d, id_of(1), BROKEN) == [ALREADY, DEAD]
    assert isinstance(answer(d, id_of(1), YES), Conflict)
    shown = d.view(1)
    assert (shown["error"][1], shown["history"][0]["worker"]) == ("nobody knows", "ana")
    d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
    assert (d.state(1), d.view(1)["reason"]) == ("waiting", "unanswered")
    assert answer(d, id_of(1), GONE) == [APPLIED, DEAD]
    assert answer(d, id_of(1), GONE) == [ALREADY, DEAD]
    assert isinstance(answer(d, id_of(1), BROKEN), Conflict), "that was said before the retry"
    d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
    assert answer(d, id_of(1), YES) == [APPLIED, COMPLETED]


def test_promise_can_be_completed_before_it_is_awaited() -> None:
    d = Driver()
    assert answer(d, spec(1), YES) == [APPLIED, COMPLETED]
    for _ in range(29):
        d.now_ms += DAY
        for kind in (Timer.RETENTION, Timer.KEPT, Timer.RESULT_TTL):
            d.advance(kind)
    asks = spec(1, expires_in_ms=5, headers=(("tq-answer", "{}"),), tags=("x",))
    assert d.execute(c.Submit([asks]))[0][:3] == [1, COMPLETED, id_of(1)], "a duplicate, though it says more"
    assert d.view(1)["result"] == b"true"
    d.now_ms += DAY
    d.advance(Timer.KEPT)
    assert isinstance(answer(d, spec(1), YES), NotFound), "it has ended and was purged"
    assert d.execute(c.Submit([asks]))[0][:2] == [1, COMPLETED]


def test_promise_expires_after_a_year_by_default() -> None:
    d = Driver()
    d.execute(c.Submit([spec(1), spec(2, expires_in_ms=DAY)]))
    d.now_ms += DAY
    d.advance(Timer.EXPIRES)
    assert (d.state(1), d.state(2)) == ("waiting", "expired")
    assert isinstance(answer(d, id_of(2), YES), InvalidState)
    d.now_ms += 364 * DAY
    d.advance(Timer.EXPIRES)
    assert d.state(1) == "expired"


def test_promises_end_with_their_waiter() -> None:
    d = create_promise()
    d.execute(c.Cancel([id_of(2)], 0))
    assert d.state(1) == "cancelled"
    assert isinstance(answer(d, id_of(1), YES), InvalidState)


@pytest.mark.parametrize(
    ("promise", "error"),
    [
        (id_of(9), NotFound),
        (id_of(2), InvalidState),
        (b"nonsense", InvalidRequest),
        (spec(9, promise=False), InvalidRequest),
        (spec(1, queue="other"), Conflict),
        (spec(9, queue="full"), QueueFull),
    ],
    ids=["unknown", "a task", "nonsense", "of a task", "of another queue", "full"],
)
def test_rejected_promise_completion_changes_nothing(promise: bytes, error: type[Exception]) -> None:
    d = create_promise()
    d.execute(c.QueueSet(d.new_operation_id(), "full", "ana", [["max_length", 0]]))
    before = d.digest()
    assert isinstance(answer(d, promise, YES), error)
    assert d.digest() == before
