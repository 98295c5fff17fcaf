"""Tests of compensation: when an incomplete task is compensated, in which order, and which operations that blocks."""

from typing import Any

import pytest

from tests.support.explanations import explain
from tests.unit.statemachine.driver import SESSION, CountingTxn, Driver, id_of
from tq import limits
from tq.model.enums import Feature, Outcome
from tq.model.task_spec import ON_DONE, UNIQUE_PENDING, Retry, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.views import queries
from tq.statemachine.views.filters import Filter
from tq.store.tables import Table

DAY_MS = 86_400_000
ONCE = Retry(attempts_max=1)


def running(*undos: int, **fields: Any) -> tuple[Driver, int]:
    """Start task 1 and record a step for each of ``undos``. Return the driver and the fencing token."""
    d = Driver()
    d.open_session(types=("echo", *Feature))
    d.submit(1, **fields)
    ((id, fence),) = d.claim()
    specs = [encode(Spec(id_of(n), "echo", b"")) if n else None for n in undos]
    _time_ms, answers = d.execute(c.StepsAppend([[id, fence, n, b"row", undo, False] for n, undo in enumerate(specs)]))
    assert answers == [0] * len(undos)
    return d, fence


def existing(d: Driver, *ns: int) -> list[int]:
    return [n for n in ns if queries.state_of(d.txn, id_of(n)) is not None]


def run(d: Driver) -> list[int]:
    """Run all runnable tasks one at a time, alternately failing and completing them."""
    ran: list[int] = []
    while held := d.claim():
        ((id, fence),) = held
        ran.append(id[-1])
        d.fail(id, fence, permanent=True) if len(ran) % 2 else d.complete(id, fence)
    return ran


def test_undos_run_sequentially_in_reverse_order() -> None:
    d, fence = running(10, 0, 11, 12)
    d.fail(id_of(1), fence, permanent=True)
    assert [d.state(n) for n in (12, 11, 10)] == ["pending", "waiting", "waiting"]
    assert run(d) == [12, 11, 10]
    assert queries.next_due_ms(d.txn, Timer.UNDO, d.settings) is None


def test_undo_waits_for_its_running_step() -> None:
    d, fence = running()
    d.submit(2)
    ((_id, other),) = d.claim()
    undo = encode(Spec(id_of(10), "echo", b"", depends_on=((id_of(2), ON_DONE), (id_of(3), ON_DONE))))
    d.execute(c.StepsAppend([[id_of(1), fence, 0, b"row", undo, False]]))
    d.report(id_of(1), fence, Outcome.WAIT, [[[id_of(2), True]], None, True])
    d.execute(c.Cancel([id_of(1)], 10_000))
    assert (d.state(1), d.state(2), d.state(10), d.claim()) == ("cancelled", "running", "waiting", [])
    d.complete(id_of(2), other)
    assert run(d) == [10], "what was never submitted does not hold it up"


def test_completed_task_is_not_compensated() -> None:
    d, fence = running(10)
    d.complete(id_of(1), fence)
    assert existing(d, 10) == []


def test_cancel_and_deadline_compensate_idle_task_immediately() -> None:
    for end in ("cancel", "bulk", "deadline"):
        d, fence = running(10, deadline_ms=50_000)
        d.report(id_of(1), fence, Outcome.RELEASE)
        if end == "cancel":
            d.execute(c.Cancel([id_of(1)], 0))
        elif end == "bulk":
            d.execute(c.JobBegin(d.new_operation_id(), 2, Filter.from_map({"type": "echo"}).to_command()))
            d.execute(c.JobStep(b"op" + d.operation_count.to_bytes(14, "big"), 500))
        else:
            d.now_ms += 50_000
            d.advance(Timer.DEADLINE)
        assert existing(d, 10) == [10], end


def test_interrupted_attempt_delays_undo_by_one_lease() -> None:
    d, _fence = running(10, deadline_ms=50_000)
    d.now_ms += 50_000
    d.advance(Timer.DEADLINE)
    d.execute(c.Cancel([id_of(1)], 0))
    assert existing(d, 10) == [], "nor does a cancel take it away"
    ((_state, refused),) = d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    assert "being compensated" in refused[1]
    d.now_ms += d.settings.lease_ms
    d.advance(Timer.UNDO)
    assert existing(d, 10) == [10]


def test_cancel_after_timeout_delays_undo_by_one_lease() -> None:
    d, _fence = running(10, timeout_ms=5_000, retry=ONCE)
    d.now_ms += 5_000
    d.advance(Timer.TIMEOUT)
    for _ in range(2):
        d.execute(c.Cancel([id_of(1)], 0))
        assert (d.state(1), existing(d, 10)) == ("dead", []), "its step may still run"
    d.now_ms += d.settings.lease_ms
    d.advance(Timer.UNDO)
    assert existing(d, 10) == [10]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_timeout_delays_undo_by_one_lease(is_cancelled: bool) -> None:
    d, _fence = running(10, timeout_ms=5_000, retry=ONCE, undo_after_ms=0)
    if is_cancelled:
        d.execute(c.Cancel([id_of(1)], 10_000))
    d.now_ms += 5_000
    d.advance(Timer.TIMEOUT)
    assert (d.state(1), existing(d, 10)) == ("cancelled" if is_cancelled else "dead", [])
    d.now_ms += d.settings.lease_ms
    d.advance(Timer.UNDO)
    assert existing(d, 10) == [10]


def test_exhausted_task_can_be_retried_for_a_day() -> None:
    d, fence = running(10)
    d.make_dead(2)
    d.report(id_of(1), fence, Outcome.FAIL, [["E", "m", "t"], False, 0])
    for _ in range(limits.ATTEMPTS_DEFAULT - 1):
        d.now_ms += 1
        d.advance(Timer.DUE)
        ((_id, fence),) = d.claim()
        d.report(id_of(1), fence, Outcome.FAIL, [["E", "m", "t"], False, 0])
    assert (d.state(1), existing(d, 10)) == ("dead", [])
    ((_state, refused),) = d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    assert "Cancel" in refused[1]
    assert d.execute(c.Retry(d.new_operation_id(), [id_of(1)])) == [[2, None]]
    assert queries.next_due_ms(d.txn, Timer.UNDO, d.settings) is None
    ((_id, fence),) = d.claim()
    for _ in range(limits.ATTEMPTS_DEFAULT):
        d.report(id_of(1), fence, Outcome.FAIL, [["E", "m", "t"], False, 0])
        d.now_ms += 1
        d.advance(Timer.DUE)
        fence = next(iter(d.claim()), (b"", 0))[1]
    d.now_ms += DAY_MS - 10
    d.advance(Timer.UNDO)
    assert existing(d, 10) == []
    d.now_ms += 10
    d.advance(Timer.UNDO)
    assert existing(d, 10) == [10]
    ((_state, refused),) = d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
    assert "`tq run-again`" in refused[1]


def test_cancelling_dead_task_starts_undo() -> None:
    d, fence = running(10, retry=ONCE)
    d.fail(id_of(1), fence)
    assert (d.state(1), existing(d, 10)) == ("dead", [])
    assert "compensated in 1 d" in explain(d.txn, id_of(1), d.now_ms, None)[0]
    d.execute(c.Cancel([id_of(1)], 0))
    assert (d.state(1), existing(d, 10)) == ("dead", [10])
    assert explain(d.txn, id_of(1), d.now_ms, None)[0].endswith("has started; last error: E: m")
    d.execute(c.Cancel([id_of(1)], 0))
    assert run(d) == [10]


def test_child_failure_leaves_time_to_retry() -> None:
    d, fence = running(10)
    body = [["E", "m", "t"], True, None, True]
    assert d.report(id_of(1), fence, Outcome.FAIL, body) == 0
    assert (d.state(1), d.view(1)["reason"], existing(d, 10)) == ("dead", "unmet", [])
    assert d.report(id_of(1), fence, Outcome.FAIL, body) == 1, "the same again is known"
    assert d.report(id_of(1), fence, Outcome.FAIL, body[:3]) == [2, 8], "and this is another end"
    d.now_ms += DAY_MS
    d.advance(Timer.UNDO)
    assert existing(d, 10) == [10]


def test_undo_delay_is_configurable() -> None:
    for own_ms, at_once in ((0, [10]), (5_000, [])):
        d, fence = running(10, retry=ONCE, undo_after_ms=own_ms)
        d.fail(id_of(1), fence)
        assert existing(d, 10) == at_once
        d.now_ms += own_ms
        d.advance(Timer.UNDO)
        assert existing(d, 10) == [10]


def test_retention_and_bulk_purge_wait_for_undos() -> None:
    d, fence = running(10, retry=ONCE, queue="default")
    d.execute(c.QueueSet(d.new_operation_id(), "default", "ana", [["dead_keep_ms", 1_000]]))
    d.fail(id_of(1), fence)
    d.now_ms += 60_000
    d.advance(Timer.KEPT)
    operation = d.new_operation_id()
    d.execute(c.JobBegin(operation, 1, Filter.from_map({"type": "echo"}).to_command()))
    assert d.execute(c.JobStep(operation, 500))["done"] == 0
    assert d.state(1) == "dead"
    d.now_ms += DAY_MS
    d.advance(Timer.UNDO)
    assert existing(d, 10) == [10]
    operation = d.new_operation_id()
    d.execute(c.JobBegin(operation, 1, Filter.from_map({"state": "dead"}).to_command()))
    assert d.execute(c.JobStep(operation, 500))["done"] == 0, "its undo takes it"
    d.complete(*d.claim()[0])
    operation = d.new_operation_id()
    d.execute(c.JobBegin(operation, 1, Filter.from_map({"state": "dead"}).to_command()))
    assert d.execute(c.JobStep(operation, 500))["done"] == 1


def test_full_queue_blocks_undos_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    d, fence = running(10, 11, 12)
    d.execute(c.QueueSet(d.new_operation_id(), "default", "ana", [["max_length", 1]]))
    d.fail(id_of(1), fence, permanent=True)
    assert existing(d, 10, 11, 12) == [12]
    held_up = "queue 'default' is full (1 of 1"
    assert held_up in explain(d.txn, id_of(1), d.now_ms, None)[0]
    assert "in its queue" in explain(d.txn, id_of(1), d.now_ms, None, lambda _id: False)[0]
    d.restart()
    ran = []
    for _ in range(3):
        ran += run(d)
        d.now_ms += 1_000
        d.advance(Timer.UNDO)
    assert ran == [12, 11, 10]


@pytest.mark.parametrize("slice_", [20, 1_000])
def test_rejected_undo_is_reported_and_skipped(monkeypatch: pytest.MonkeyPatch, slice_: int) -> None:
    monkeypatch.setattr(limits, "DEPENDENTS_SLICE", slice_)
    d, fence = running(10, 11, 1, 12, 13)  # Compensation 1 would depend on itself
    d.submit(12, type="other")
    d.fail(id_of(1), fence, permanent=True)
    while queries.has_workflow_work(d.txn):
        d.execute(c.DependentsStep())
    assert queries.next_due_ms(d.txn, Timer.UNDO, d.settings) is None
    why, facts = explain(d.txn, id_of(1), d.now_ms, None)
    assert "'echo' was rejected and will not run: this ID" in why
    assert [(id[-1], type_) for id, type_, _why in facts["refused_undos"]] == [(12, "echo"), (1, "echo")]
    assert run(d) == [13, 11, 10], "one after the other, also over a gap"
    d.execute(c.Purge(d.new_operation_id(), [id_of(13), id_of(11), id_of(10), id_of(1)]))
    assert {key[:16] for key, _ in d.txn.scan(Table.HISTORY, b"", None, 100)} == set()


def test_full_name_table_blocks_undos(monkeypatch: pytest.MonkeyPatch) -> None:
    d, fence = running(10)
    undo = encode(Spec(id_of(11), "new", b""))
    d.execute(c.StepsAppend([[id_of(1), fence, 1, b"row", undo, False]]))
    monkeypatch.setattr(limits, "NAMES_MAX", 1)
    d.fail(id_of(1), fence, permanent=True)
    assert existing(d, 10, 11) == []
    assert "capacity in queue 'default'" in explain(d.txn, id_of(1), d.now_ms, None)[0]
    monkeypatch.undo()
    d.now_ms += 1_000
    d.advance(Timer.UNDO)
    assert existing(d, 10, 11) == [10, 11]


def test_undos_are_submitted_in_slices_in_any_format(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DEPENDENTS_SLICE", 20)
    d, fence = running(10, 11, 12, 13, 14, 15, 16)
    d.format = None
    d.fail(id_of(1), fence, permanent=True)
    assert 0 < len(existing(d, *range(10, 17))) < 7
    while queries.has_workflow_work(d.txn):
        d.execute(c.DependentsStep())
    assert run(d) == [16, 15, 14, 13, 12, 11, 10]


def test_undo_receives_its_step_as_input() -> None:
    d, fence = running(10)
    d.fail(id_of(1), fence, permanent=True)
    answer: Any = d.execute(c.Claim(SESSION, d.index, [], 1))
    (grant,) = queries.attach_inputs(d.txn, answer)
    names, rows, _cursor = grant[8]
    assert (names, rows[0][:3]) == ([""], [0, id_of(1), "dead"])
    assert queries.read_steps(d.txn, id_of(1), b"")[0]


def test_children_are_cancelled_before_undo_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds for any number of children."""
    monkeypatch.setattr(limits, "DEPENDENTS_SLICE", 2)
    d, fence = running()
    d.submit(2, 3, 4)
    undos = [encode(Spec(id_of(8 + n), "echo", b"", depends_on=((id_of(n), ON_DONE),))) for n in (2, 3, 4)]
    d.execute(c.StepsAppend([[id_of(1), fence, n, b"row", undo, False] for n, undo in enumerate(undos)]))
    d.report(id_of(1), fence, Outcome.WAIT, [[[id_of(n), True] for n in (2, 3, 4)], None, True])
    d.execute(c.Cancel([id_of(1)], 0))
    while queries.has_workflow_work(d.txn):
        d.execute(c.DependentsStep())
    assert [d.state(n) for n in (2, 3, 4)] == ["cancelled"] * 3
    assert run(d) == [12, 11, 10]


@pytest.mark.parametrize("slice_", [10, 1_000])
def test_deduplicated_undo_keeps_its_position(monkeypatch: pytest.MonkeyPatch, slice_: int) -> None:
    monkeypatch.setattr(limits, "DEPENDENTS_SLICE", slice_)
    d, fence = running(10)
    d.submit(20, unique=("ana", UNIQUE_PENDING), delay_ms=1_000)
    undo = encode(Spec(id_of(11), "echo", b"", unique=("ana", UNIQUE_PENDING)))
    d.execute(c.StepsAppend([[id_of(1), fence, 1, b"row", undo, False]]))
    d.fail(id_of(1), fence, permanent=True)
    while queries.has_workflow_work(d.txn):
        d.execute(c.DependentsStep())
    assert run(d) == []
    d.now_ms += 1_000
    d.advance(Timer.DUE)
    assert run(d) == [20, 10]


def test_undo_submission_respects_read_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ENTRY_READ_BYTES_MAX", 1)
    d, fence = running(*range(10, 30))
    txn = d.machine._ctx.txn = CountingTxn(d.txn)  # type: ignore[assignment]
    d.fail(id_of(1), fence, permanent=True)
    assert txn.reads < 150
    while queries.has_workflow_work(d.txn):
        d.execute(c.DependentsStep())
    assert run(d) == list(range(29, 9, -1))


def test_undo_specs_are_read_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """The specs are read to determine when each step has been compensated."""
    monkeypatch.setattr(limits, "ENTRY_READ_BYTES_MAX", 1_000)
    d = Driver()
    d.open_session(types=("echo", *Feature))
    d.submit(1, 2, 3, payload=bytes(600), timeout_ms=5_000, retry=ONCE)
    undo = encode(Spec(id_of(10), "echo", b""))
    d.execute(c.StepsAppend([[id, fence, 0, b"row", undo, False] for id, fence in d.claim(3)]))
    d.now_ms += 5_000
    assert [d.advance(Timer.TIMEOUT), d.advance(Timer.TIMEOUT)] == [2, 1]


def test_undo_backs_off_while_queue_is_full() -> None:
    d, fence = running(10)
    d.execute(c.QueueSet(d.new_operation_id(), "default", "ana", [["max_length", 0]]))
    d.fail(id_of(1), fence, permanent=True)
    calls = 0
    end_ms = d.now_ms + DAY_MS
    while (next_ms := queries.next_due_ms(d.txn, Timer.UNDO, d.settings) or 0) < end_ms:
        d.now_ms = next_ms
        calls += d.advance(Timer.UNDO)
    assert calls < 1_600
    d.execute(c.QueueSet(d.new_operation_id(), "default", "ana", [["max_length", None]]))
    d.now_ms += 60_000
    d.advance(Timer.UNDO)
    assert run(d) == [10]


@pytest.mark.parametrize("format_", [5, 6])
def test_cancel_after_a_crash_delays_undo_from_format_6(format_: int) -> None:
    d = Driver(format_=format_)
    d.open_session(types=("echo", *Feature))
    d.submit(1)
    ((id, fence),) = d.claim()
    d.execute(c.StepsAppend([[id, fence, 0, b"row", encode(Spec(id_of(10), "echo", b"")), False]]))
    d.execute(c.LeasesExpire([[id, fence]]))
    d.execute(c.Cancel([id], 0))
    assert existing(d, 10) == ([10] if format_ == 5 else [])


def test_hold_outlasts_a_cancellation_of_the_dead_task() -> None:
    d, _fence = running(10, timeout_ms=5_000, retry=ONCE)
    d.now_ms += 5_000
    d.advance(Timer.TIMEOUT)
    d.now_ms += 10 * d.settings.lease_ms
    d.execute(c.UndosHold([id_of(1), id_of(99)]))
    d.restart()
    d.execute(c.Cancel([id_of(1)], 0))
    assert queries.next_due_ms(d.txn, Timer.UNDO, d.settings) == d.now_ms + d.settings.lease_ms
    assert existing(d, 10) == []
