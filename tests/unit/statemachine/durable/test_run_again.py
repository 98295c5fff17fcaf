"""Tests of rerunning a finished task: which steps the new task inherits, who compensates them, and when it starts."""

from typing import Any
from uuid import UUID

import pytest

from tests.support.explanations import explain
from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.errors import Backpressure, Conflict, InvalidRequest, InvalidState, NotFound
from tq.model.enums import RUN_AGAIN_HEADER, Feature, Outcome
from tq.model.task_spec import ON_DONE, UNIQUE_PENDING, Retry, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.durable import step_log
from tq.statemachine.views import queries

ONCE = Retry(attempts_max=1)


def ended(how: str, *undos: int, **fields: Any) -> Driver:
    """Return a driver in which task 1 has recorded a step for each of ``undos`` and finished.

    ``how`` selects completion, exhausted attempts or a permanent failure.
    """
    d = Driver()
    d.open_session(types=("echo", *Feature))
    d.submit(1, retry=ONCE, **fields)
    ((id, fence),) = d.claim()
    for n, undo in enumerate(undos):
        spec = encode(Spec(id_of(undo), "echo", b"")) if undo else None
        d.execute(c.StepsAppend([[id, fence, n, b"row %d" % n, spec, False]]))
        d.now_ms += 1_000
    d.complete(id, fence) if how == "completed" else d.fail(id, fence, permanent=how == "for good")
    return d


def again(d: Driver, n: int, *rows: int, of: int = 1) -> Any:
    return d.execute(c.RunAgain(id_of(n), id_of(of), list(rows)))


def remembered(d: Driver, n: int) -> list[tuple[int, bytes]]:
    rows, _cursor = step_log.read(d.txn, id_of(n), b"")
    return [(time_ms, row) for time_ms, row in rows or []]


def existing(d: Driver, *ns: int) -> list[int]:
    return [n for n in ns if queries.state_of(d.txn, id_of(n)) is not None]


def run(d: Driver) -> list[int]:
    """Complete all runnable tasks one at a time, and return their numbers."""
    ran: list[int] = []
    while held := d.claim():
        ((id, fence),) = held
        ran.append(id[-1])
        d.complete(id, fence)
    return ran


def test_rerun_continues_after_copied_steps() -> None:
    d = ended("completed", 0, 0, 0, 0, payload=b"p", headers=(("x", "y"),), idempotency_key="k", delay_ms=0)
    old = remembered(d, 1)
    assert again(d, 2, 0, 2) == 2
    assert remembered(d, 2) == [old[0], old[2]], "with the times of the old ones"
    assert remembered(d, 1) == old
    seen = d.view(2)
    assert (seen["state"], seen["payload"]) == ("pending", b"p")
    assert seen["headers"] == {"x": "y", RUN_AGAIN_HEADER: str(UUID(bytes=id_of(1)))}
    ((id, fence),) = d.claim()
    assert d.execute(c.StepsAppend([[id, fence, 2, b"new", None, False]]))[1] == [0]
    d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    assert len(remembered(d, 2)) == 3, "the old one may leave"


def test_rerun_needs_worker_with_step_support() -> None:
    d = ended("completed", 0)
    d.open_session(b"old".ljust(16, b"-"))
    again(d, 2, 0)
    again(d, 3)
    assert [id[-1] for id, _ in d.claim(9, session=b"old".ljust(16, b"-"))] == [3]
    assert [id[-1] for id, _ in d.claim(9)] == [2]


def test_repeated_rerun_creates_one_task() -> None:
    d = ended("completed", 0)
    assert again(d, 2, 0) == 2
    assert run(d) == [2]
    assert again(d, 2, 0) == 2
    assert run(d) == []
    assert isinstance(again(d, 1), Conflict), "an id that another task has"


def test_successor_alone_runs_inherited_undos() -> None:
    for how in ("completed", "failed"):
        d = ended(how, 10, 0, 11, 0)
        again(d, 2, 0, 1, 2)
        d.now_ms += limits.UNDO_AFTER_MS_DEFAULT
        d.advance(Timer.UNDO)
        assert existing(d, 10, 11) == [], how
        ((id, fence),) = d.claim()
        d.fail(id, fence, permanent=True)
        assert run(d) == [11, 10], how
        if how == "failed":
            ((_state, refused),) = d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
            assert "taken over" in refused[1]
            assert f"run again as task {id_of(2).hex()}" in explain(d.txn, id_of(1), d.now_ms, None)[0]
        rejection = again(d, 3, 0)
        assert isinstance(rejection, InvalidState)
        assert f"task {id_of(2).hex()}" in rejection.message
        assert again(d, 3) == 2


def test_completed_rerun_is_not_compensated() -> None:
    d = ended("failed", 10)
    again(d, 2, 0)
    assert run(d) == [2]
    d.now_ms += limits.UNDO_AFTER_MS_DEFAULT
    d.advance(Timer.UNDO)
    assert existing(d, 10) == []
    assert again(d, 3, 0, of=2) == 2, "and can be run again itself"


def test_repeated_steps_are_compensated_first() -> None:
    d = ended("failed", 0, 10, 11)
    rejection = again(d, 2, 0, 1)
    assert isinstance(rejection, InvalidState)
    assert "Cancel" in rejection.message
    d.execute(c.Cancel([id_of(1)], 0))
    rejection = again(d, 2, 0, 1)
    assert isinstance(rejection, InvalidState)
    assert "`undo`" in rejection.message
    assert again(d, 2, 0) == 0, "it waits for that"
    assert run(d) == [11, 10, 2]


def test_full_undo_queue_blocks_rerun() -> None:
    d = ended("for good", 10, deadline_ms=None)
    e = ended("failed", 10)
    e.execute(c.QueueSet(e.new_operation_id(), "default", "ana", [["max_length", 1]]))
    e.submit(5)
    e.execute(c.Cancel([id_of(1)], 0))
    rejection = again(e, 2)
    assert isinstance(rejection, InvalidState)
    assert "being compensated" in rejection.message
    assert again(d, 2) == 0
    assert run(d) == [10, 2]


def test_rerun_reuses_inputs_or_reports_them_gone() -> None:
    d = Driver()
    d.open_session(types=("echo", *Feature))
    d.submit(5)
    d.submit(1, depends_on=((id_of(5), ON_DONE),), inputs=((id_of(5), "x"),))
    assert run(d) == [5, 1]
    again(d, 2)
    assert queries.get_task(d.txn, id_of(2), 7)["depends_on"]
    assert run(d) == [2]
    d.execute(c.Purge(d.new_operation_id(), [id_of(5)]))
    rejection = again(d, 3)
    assert isinstance(rejection, InvalidRequest), rejection
    assert id_of(5).hex() in rejection.message


def test_rerun_conflicts_only_with_other_tasks_keys() -> None:
    d = ended("completed", 0, unique=("held", UNIQUE_PENDING), unique_ms=3_600_000)
    assert again(d, 2, 0) == 2
    d = ended("completed", 0, unique=("held", UNIQUE_PENDING))
    d.submit(5, unique=("held", UNIQUE_PENDING))
    rejection = again(d, 2, 0)
    assert isinstance(rejection, Conflict)
    assert "holds its unique key" in rejection.message
    run(d)
    assert again(d, 2, 0) == 2


@pytest.mark.parametrize("rows", [[1], [0, 0], [0, 5]])
def test_rerun_requires_existing_step_records(rows: list[int]) -> None:
    d = ended("completed", 0)
    before = d.digest()
    assert isinstance(again(d, 2, *rows), InvalidRequest)
    assert d.digest() == before


def test_rerun_rejects_unfinished_promise_or_missing_task() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    d.submit(2, promise=True)
    assert isinstance(again(d, 9), InvalidState)
    assert isinstance(again(d, 9, of=2), InvalidState)
    assert isinstance(again(d, 9, of=3), NotFound)


def test_rerun_copying_is_limited_per_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    d = ended("completed", 0)
    monkeypatch.setattr(limits, "ENTRY_READ_BYTES_MAX", 1_000)
    first, second = d.apply(c.RunAgain(id_of(2), id_of(1), [0]), c.RunAgain(id_of(3), id_of(1), [0])).responses
    assert (first, second.__class__) == (2, Backpressure)
    assert again(d, 3, 0) == 2


def test_rerun_spec_copying_is_limited_per_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    d = ended("completed", payload=bytes(1_000))
    monkeypatch.setattr(limits, "ENTRY_READ_BYTES_MAX", 1_000)
    answers = d.apply(*[c.RunAgain(id_of(n), id_of(1), []) for n in (2, 3)]).responses
    assert (answers[0], answers[1].__class__) == (2, Backpressure)


def test_earlier_successor_does_not_compensate_repeated_steps() -> None:
    """The earlier successor may still fail, or may have failed without being compensated yet."""
    d = ended("failed", 10)
    again(d, 2, 0)
    rejection = again(d, 3)
    assert isinstance(rejection, InvalidState), "it is under way"
    assert f"task {id_of(2).hex()}" in rejection.message
    ((id, fence),) = d.claim()
    d.fail(id, fence)
    again(d, 4, 0, of=2)
    ((id, fence),) = d.claim()
    d.fail(id, fence)
    rejection = again(d, 3)
    assert isinstance(rejection, InvalidState), "it can be retried for a day"
    assert f"task {id_of(4).hex()}" in rejection.message
    d.execute(c.Cancel([id_of(4)], 0))
    assert again(d, 3) == 0, "when that is undone"
    assert run(d) == [10, 3]


def test_resuspended_rerun_counts_attempts_normally() -> None:
    d = ended("failed", 0)
    again(d, 2, 0)
    ((id, fence),) = d.claim()
    assert d.report(id, fence, Outcome.WAIT, [[], d.now_ms + 5, True]) == 0
    assert d.state(2) == "waiting"


@pytest.mark.parametrize("is_held_before", [True, False])
def test_successors_compensation_waits_for_the_old_tasks_running_step(is_held_before: bool) -> None:
    d = ended("exhausted", 10)
    if is_held_before:
        d.execute(c.UndosHold([id_of(1)]))
    again(d, 2, 0)
    if not is_held_before:
        d.execute(c.UndosHold([id_of(1)]))
    d.execute(c.Cancel([id_of(2)], 0))
    assert existing(d, 10) == []
    d.now_ms += d.settings.lease_ms
    d.advance(Timer.UNDO)
    assert run(d) == [10]
