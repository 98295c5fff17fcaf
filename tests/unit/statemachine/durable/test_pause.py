"""Tests for pausing a task that has diverged from its step history, and for resolving it."""

from typing import Any

import pytest

from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq.errors import Conflict, InvalidRequest, InvalidState, NotFound, from_wire
from tq.model import cbor
from tq.model.divergence import FIRST_DURABLE_KIND, Action, Cause, Divergence, encode_resolution
from tq.model.enums import Feature, Outcome, ReportOutcome, State
from tq.model.step_record import encode_result
from tq.model.task_spec import UNIQUE_PENDING
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.durable import pause, pause_record, step_log
from tq.store import keys
from tq.store.tables import Table

TASK = id_of(1)
UNIQUE = ("u", UNIQUE_PENDING)
OLD_SESSION = b"old".ljust(16, b"-")
START_ROW = cbor.dumps([FIRST_DURABLE_KIND, b"", "", 0])
CHARGE_ROW = encode_result(b"k" * 16, "charge", 1, "application/json", b"1")
BODY = Divergence(1, "charge", ["pay", "notify"], Cause.BLOCKED).to_body()


def start(**fields: Any) -> tuple[Driver, int]:
    """Return a state machine with a running task that has a durable history, and that task's fence."""
    d = Driver()
    d.open_session(types=("echo", *Feature))
    d.submit(1, **fields)
    ((_id, fence),) = d.claim()
    d.execute(c.StepsAppend([[TASK, fence, n, row, None, False] for n, row in enumerate((START_ROW, CHARGE_ROW))]))
    return d, fence


def start_paused(**fields: Any) -> Driver:
    d, fence = start(**fields)
    assert d.report(TASK, fence, Outcome.PAUSE, BODY) == ReportOutcome.APPLIED
    return d


def start_try(d: Driver) -> int:
    d.now_ms = d.view(1)["due_ms"]
    assert d.advance(Timer.WAKE) == 1
    ((_id, fence),) = d.claim()
    return fence


def resolve(d: Driver, action: Action, call: str = "", position: int = 1, id: bytes = TASK) -> Any:
    ((state, error),) = d.execute(
        c.Resolve(d.new_operation_id(), [[id, position]], "charge", action.value, call, "ana")
    )
    return state if error is None else type(from_wire(error))


def added_rows(d: Driver) -> list[bytes]:
    return [row for _time_ms, row in (step_log.read(d.txn, TASK, b"")[0] or [])[2:]]


def paused_count(d: Driver) -> int:
    return keys.unpack_u64(d.txn.get(Table.COUNTS, keys.count_paused(d.machine.queue_number("default") or 0)))


def test_paused_task_is_tried_with_backoff_and_uses_no_attempts() -> None:
    d = start_paused()
    delays_ms = []
    for _ in range(40):
        view = d.view(1)
        assert (view["state"], view["reason"], view["attempt"]) == ("waiting", "diverged", 0)
        delays_ms.append(view["due_ms"] - d.now_ms)
        fence = start_try(d)
        assert paused_count(d) == 1
        assert [d.report(TASK, fence, Outcome.PAUSE, BODY) for _ in range(2)] == [0, ReportOutcome.ALREADY]
    assert delays_ms == sorted(delays_ms)
    assert delays_ms[0] <= pause.BACKOFF_MS_MIN < delays_ms[1] < delays_ms[-1] <= pause.BACKOFF_MS_MAX
    assert [attempt["outcome"] for attempt in d.view(1)["history"]] == ["paused"]


@pytest.mark.parametrize("progress", ["step", "wait", "fail", "complete"])
def test_pause_ends_when_a_try_gets_further(progress: str) -> None:
    d = start_paused()
    fence = start_try(d)
    if progress == "step":
        d.execute(c.StepsAppend([[TASK, fence, 2, CHARGE_ROW, None, False]]))
    elif progress == "wait":
        d.report(TASK, fence, Outcome.WAIT, [[], d.now_ms + 1_000, True])
    else:
        getattr(d, progress)(TASK, fence)
    assert (pause_record.read(d.txn, TASK), paused_count(d)) == (None, 0)


def test_paused_task_keeps_its_unique_key_and_order_key() -> None:
    d = start_paused(unique=UNIQUE, order_key="o")
    d.submit(2, unique=UNIQUE)
    d.submit(3, order_key="o")
    assert d.txn.get(Table.TASKS, id_of(2)) is None
    assert d.claim(9) == []
    d.execute(c.Cancel([TASK], 0))
    assert (d.state(1), paused_count(d)) == ("cancelled", 0)
    assert [id for id, _fence in d.claim(9)] == [id_of(3)]


def test_automatic_try_does_not_overtake_pending_tasks() -> None:
    d = start_paused()
    d.submit(2)
    d.now_ms += pause.BACKOFF_MS_MIN
    d.advance(Timer.WAKE)
    assert [id for id, _fence in d.claim(9)] == [id_of(2), TASK]


def test_paused_task_dies_at_its_deadline() -> None:
    d = start_paused(deadline_ms=1_000)
    d.now_ms += pause.BACKOFF_MS_MIN
    d.advance(Timer.DEADLINE)
    assert (d.view(1)["reason"], d.advance(Timer.WAKE), paused_count(d)) == ("deadline", 0, 0)


def test_cancelling_a_paused_task_cancels_the_children_that_it_awaited() -> None:
    d, fence = start()
    d.submit(2, type="other")
    d.report(TASK, fence, Outcome.WAIT, [[[id_of(2), True]], d.now_ms + 1_000, True])
    d.report(TASK, start_try(d), Outcome.PAUSE, BODY)
    d.execute(c.Cancel([TASK], 0))
    assert d.state(2) == "cancelled"


def test_divergence_during_cancellation_confirms_it() -> None:
    d, fence = start()
    d.execute(c.Cancel([TASK], 1_000))
    d.report(TASK, fence, Outcome.PAUSE, BODY)
    assert (d.state(1), paused_count(d)) == ("cancelled", 0)


def test_invalid_divergence_does_not_pause() -> None:
    d, fence = start()
    assert isinstance(d.execute(c.Report(SESSION, [[TASK, fence, int(Outcome.PAUSE), BODY[:3]]], 0)), InvalidRequest)
    d.report(TASK, fence, Outcome.PAUSE, [2, *BODY[1:]])
    assert d.state(1) == "scheduled"


def test_durable_history_is_not_granted_to_old_workers() -> None:
    d, fence = start()
    d.open_session(OLD_SESSION, ("echo", Feature.INPUTS, Feature.STEPS))
    d.report(TASK, fence, Outcome.RELEASE)
    d.restart()
    assert d.claim(session=OLD_SESSION) == []
    ((_id, fence),) = d.claim()
    d.complete(TASK, fence)
    assert d.execute(c.RunAgain(id_of(2), TASK, [0])) == State.PENDING
    assert d.claim(session=OLD_SESSION) == []
    assert len(d.claim()) == 1


@pytest.mark.parametrize(
    ("action", "call", "name"),
    [(Action.USE_RECORDED, "pay", "pay"), (Action.RUN_NEW, "notify", "notify"), (Action.SKIP, "", "charge")],
)
def test_resolution_is_appended_once(action: Action, call: str, name: str) -> None:
    d = start_paused()
    command = c.Resolve(d.new_operation_id(), [[TASK, 1]], "charge", action.value, call, "ana")
    assert d.execute(command) == d.execute(command) == [[State.PENDING, None]]
    assert (added_rows(d), paused_count(d)) == ([encode_resolution(action, 1, name, "ana")], 0)
    assert resolve(d, action, call) is InvalidState


def test_retry_resolution_adds_no_row() -> None:
    d = start_paused()
    assert (resolve(d, Action.RETRY), added_rows(d)) == (State.PENDING, [])
    assert (resolve(d, Action.SKIP), len(added_rows(d))) == (State.PENDING, 1)
    assert len(d.claim(9)) == 1


def test_resolution_for_another_divergence_is_rejected() -> None:
    d = start_paused()
    assert resolve(d, Action.SKIP, position=0) is Conflict
    assert resolve(d, Action.RUN_NEW, "refund") is Conflict
    assert resolve(d, Action.SKIP, id=id_of(9)) is NotFound
    assert (d.state(1), added_rows(d)) == ("waiting", [])


@pytest.mark.parametrize(("position", "state", "row_count"), [(1, "pending", 1), (0, "waiting", 0)])
def test_resolution_during_a_try_applies_if_it_diverges_alike(position: int, state: str, row_count: int) -> None:
    d = start_paused()
    fence = start_try(d)
    assert (resolve(d, Action.SKIP), added_rows(d)) == (State.RUNNING, [])
    assert resolve(d, Action.RUN_NEW, "pay") is Conflict
    d.report(TASK, fence, Outcome.PAUSE, [position, *BODY[1:]])
    assert (d.state(1), len(added_rows(d))) == (state, row_count)


@pytest.mark.parametrize(("allow_repeat", "row_count"), [(False, 0), (True, 1)])
def test_resolution_during_a_try_needs_confirmation_if_that_try_reports_a_repeat(
    allow_repeat: bool, row_count: int
) -> None:
    d = start_paused()
    fence = start_try(d)
    d.execute(c.Resolve(d.new_operation_id(), [[TASK, 1]], "charge", Action.RUN_NEW.value, "pay", "ana", allow_repeat))
    d.report(TASK, fence, Outcome.PAUSE, Divergence(*BODY)._replace(may_repeat=["pay"]).to_body())
    assert len(added_rows(d)) == row_count
