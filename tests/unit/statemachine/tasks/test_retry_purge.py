"""Operations on finished tasks: retries, purges, bulk operations, retention and tombstones."""

from typing import Any

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.errors import Backpressure, Conflict, InvalidRequest, InvalidState, NotFound
from tq.model.enums import SubmitOutcome
from tq.model.task_spec import Spec
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.settings import Settings
from tq.statemachine.tasks import tombstones
from tq.statemachine.tasks.retention import content_hash
from tq.statemachine.views import queries
from tq.statemachine.views.filters import Filter
from tq.store.tables import Table

RETRY, PURGE = 0, 1
ALL: list[object] = [None] * 5


def codes(items: list[Any]) -> list[tuple[int | None, str | None]]:
    return [(state, error and error[0]) for state, error in items]


# ---- by id ------------------------------------------------------------------------------------------


def test_retry_resets_attempts_and_keeps_history_and_fence() -> None:
    d = Driver()
    d.open_session()
    d.submit(1, deadline_ms=10_000)
    id, fence = d.claim()[0]
    d.fail(id, fence, permanent=True)
    d.now_ms += 20_000
    assert d.execute(c.Retry(d.new_operation_id(), [id], 0)) == [[2, None]]
    view = d.view(1)
    assert (view["attempt"], view["reason"], view["ended_ms"], view["fence"]) == (0, None, None, fence)
    assert view["deadline_ms"] == d.now_ms + 10_000
    assert [row["outcome"] for row in view["history"]] == ["failed"]
    assert d.claim()[0][1] > fence


def test_retry_accepts_delay() -> None:
    d = Driver()
    d.open_session()
    d.make_dead(1)
    assert d.execute(c.Retry(d.new_operation_id(), [id_of(1)], 500)) == [[1, None]]
    assert d.view(1)["due_ms"] == d.now_ms + 500


def test_retry_and_purge_errors_give_reason() -> None:
    d = Driver()
    d.open_session()
    d.submit(1, 2, 3)
    d.complete(*d.claim()[0])
    d.claim()
    ids = [id_of(n) for n in (1, 2, 3, 4)]
    assert codes(d.execute(c.Retry(d.new_operation_id(), ids))) == [
        (4, "INVALID_STATE"),
        (3, "INVALID_STATE"),
        (2, "INVALID_STATE"),
        (None, "NOT_FOUND"),
    ]
    assert codes(d.execute(c.Purge(d.new_operation_id(), [*ids, ids[0]]))) == [
        (4, None),
        (3, "INVALID_STATE"),
        (2, "INVALID_STATE"),
        (None, "NOT_FOUND"),
        (None, "NOT_FOUND"),
    ]


def test_operation_is_idempotent_within_window() -> None:
    d = Driver()
    d.open_session()
    d.make_dead(1)
    operation = d.new_operation_id()
    first = d.execute(c.Retry(operation, [id_of(1)]))
    before = d.digest()
    assert d.execute(c.Retry(operation, [id_of(1)])) == first
    assert isinstance(d.execute(c.Purge(operation, [id_of(1)])), Conflict)
    assert isinstance(d.execute(c.JobStart(operation, PURGE, ALL)), Conflict)
    assert d.digest() == before
    d.now_ms += limits.TOMBSTONE_KEEP_MS_DEFAULT
    assert d.advance(Timer.OPERATION) == 1
    assert codes(d.execute(c.Retry(operation, [id_of(1)]))) == [(2, "INVALID_STATE")]


# ---- tombstones and retention -------------------------------------------------------------------------


def test_purge_leaves_only_a_tombstone() -> None:
    d = Driver()
    d.open_session()
    d.submit(1, idempotency_key="k")
    d.complete(*d.claim()[0])
    d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    for table in (Table.TASKS, Table.SPECS, Table.RESULTS, Table.HISTORY, Table.ENDED, Table.READY, Table.HELD):
        assert d.txn.count(table) == 0, table
    assert d.submit(1, idempotency_key="k") == [[SubmitOutcome.DUPLICATE, 4, id_of(1), None]]
    assert d.submit(2, idempotency_key="k") == [[SubmitOutcome.DUPLICATE, 4, id_of(1), None]]
    assert d.submit(1, payload=b"other")[0][0] == SubmitOutcome.CONFLICT
    with pytest.raises(NotFound, match="purged") as error:
        d.view(1)
    assert error.value.detail == {"purged": True}
    d.now_ms += limits.TOMBSTONE_KEEP_MS_DEFAULT
    assert d.advance(Timer.TOMBSTONE) == 1
    assert d.txn.count(Table.KEYS) == d.txn.count(Table.TOMBSTONES) == 0
    assert d.submit(2, idempotency_key="k") == [0]


def test_tombstone_hash_depends_on_content() -> None:
    spec = Spec(id_of(1), "t", b"p", tags=("a",), headers=(("k", "v"),))
    assert content_hash(spec) == content_hash(spec._replace(id=id_of(2)))
    others = {
        "type": "u",
        "payload": b"q",
        "queue": "q",
        "priority": 1,
        "delay_ms": 1,
        "unique": ("u", 0),
        "tags": ("b",),
        "headers": (),
    }
    hashes = {content_hash(spec._replace(**{field: value})) for field, value in others.items()}
    assert len(hashes | {content_hash(spec)}) == len(others) + 1
    assert content_hash(Spec(id_of(1), "ab", b"c")) != content_hash(Spec(id_of(1), "a", b"bc"))
    assert content_hash(Spec(bytes(16), "t", b"p")).hex() == "0fee90cd867af2a13c31ee267c68a37b7ed10019", (
        "stored hashes must stay"
    )


def test_retention_purges_oldest_by_age_and_count() -> None:
    d = Driver(Settings(finished_keep_ms=1_000, finished_keep_tasks=3, dead_keep_ms=5_000))
    d.open_session()
    d.make_dead(9)
    for n in range(5):
        d.now_ms += 10
        d.submit(n)
        if n % 2:
            d.execute(c.Cancel([id_of(n)], 0))
        else:
            d.complete(*d.claim()[0])
    assert d.advance(Timer.RETENTION) == 2
    assert [n for n in range(5) if tombstones.find(d.txn, id_of(n))] == [0, 1]
    assert [d.state(n) for n in (2, 3, 4)] == ["completed", "cancelled", "completed"]
    assert d.advance(Timer.RETENTION) == 0
    d.now_ms += 980
    assert d.advance(Timer.RETENTION) == 1
    d.now_ms += 5_000
    assert d.advance(Timer.RETENTION, 1) == 1
    assert d.advance(Timer.RETENTION) == 2
    assert d.txn.count(Table.TASKS) == 0


# ---- jobs -------------------------------------------------------------------------------------------


def steps(d: Driver, operation: bytes, limit: int) -> list[list[Any]]:
    statuses = []
    while not statuses or not statuses[-1][4]:
        statuses.append(d.execute(c.JobStep(operation, limit)))
        assert len(statuses) < 100
    return statuses


def test_job_runs_in_slices_across_restart() -> None:
    d = Driver()
    d.open_session()
    d.make_dead(*range(10))
    operation = d.new_operation_id()
    assert d.execute(c.JobStart(operation, RETRY, Filter.from_map({"state": "dead"}).to_command())) == [
        operation,
        RETRY,
        0,
        0,
        False,
    ]
    assert d.execute(c.JobStart(operation, RETRY, ALL))[2:] == [0, 0, False]
    assert d.execute(c.JobStep(operation, 4))[2:] == [4, 4, False]
    d.restart()
    assert steps(d, operation, 4) == [[operation, RETRY, 8, 8, False], [operation, RETRY, 10, 10, True]]
    assert (
        d.execute(c.JobStep(operation, 4))
        == d.execute(c.JobStart(operation, RETRY, ALL))
        == [operation, RETRY, 10, 10, True]
    )
    assert d.txn.count(Table.JOBS) == 0
    assert [d.state(n) for n in range(10)] == ["pending"] * 10


def test_job_ignores_tasks_that_end_later() -> None:
    d = Driver()
    d.open_session()
    d.make_dead(1, 2)
    operation = d.new_operation_id()
    d.execute(c.JobStart(operation, RETRY, ALL))
    d.execute(c.JobStep(operation, 1))
    d.fail(*d.claim()[0], permanent=True)
    d.now_ms += 1
    d.make_dead(3)
    assert steps(d, operation, 5)[-1][2:] == [2, 2, True]
    assert [d.state(n) for n in (1, 2, 3)] == ["dead", "pending", "dead"]


def test_job_filter_selects_tasks() -> None:
    d = Driver()
    d.open_session(types=("echo", "x"), queues=("default", "q"))
    d.make_dead(1)
    d.make_dead(2, type="x")
    d.submit(3, queue="q")
    d.fail(*d.claim(1, ("q",))[0], permanent=True)
    d.make_dead(4, tags=("t",))
    d.now_ms += 50
    d.make_dead(5)
    d.submit(6)
    d.complete(*d.claim()[0])
    for fields, expected in (
        ({"type": "x"}, [2]),
        ({"queue": "q"}, [3]),
        ({"tag": "t"}, [4]),
        ({"queue": "never"}, []),
        ({"state": "dead", "ended_before_ms": d.now_ms}, [1]),
        ({}, [5, 6]),
    ):
        operation = d.new_operation_id()
        d.execute(c.JobStart(operation, PURGE, Filter.from_map(fields).to_command()))
        assert steps(d, operation, 3)[-1][2] == len(expected), fields
        for n in expected:
            with pytest.raises(NotFound):
                d.view(n)
    assert d.txn.count(Table.TASKS) == 0


def test_job_stops_at_limit() -> None:
    d = Driver()
    d.open_session()
    d.make_dead(*range(5))
    operation = d.new_operation_id()
    d.execute(c.JobStart(operation, RETRY, ALL, 3))
    assert steps(d, operation, 2)[-1] == [operation, RETRY, 3, 3, True]
    assert sum(d.state(n) == "dead" for n in range(5)) == 2


def test_large_payloads_make_slices_smaller_not_jobs_shorter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ENTRY_READ_BYTES_MAX", 2_500)
    d = Driver()
    d.open_session()
    d.make_dead(*range(7), payload=bytes(1_000))
    operation = d.new_operation_id()
    d.execute(c.JobStart(operation, PURGE, ALL))
    assert [step[2] for step in steps(d, operation, 500)] == [3, 6, 7]


def test_invalid_jobs_are_rejected() -> None:
    d = Driver()
    assert isinstance(
        d.execute(c.JobStart(d.new_operation_id(), RETRY, Filter.from_map({"state": "completed"}).to_command())),
        InvalidState,
    )
    assert isinstance(
        d.execute(c.JobStart(d.new_operation_id(), PURGE, Filter.from_map({"state": "pending"}).to_command())),
        InvalidState,
    )
    for invalid in (
        [],
        [9, None, None, None, None],
        [None, 5, None, None, None],
        [None, None, None, None, -1],
        [True, *ALL[1:]],
    ):
        assert isinstance(d.execute(c.JobStart(d.new_operation_id(), PURGE, invalid)), InvalidRequest), invalid
    assert isinstance(d.execute(c.JobStep(d.new_operation_id(), 5)), NotFound)
    assert d.txn.count(Table.JOBS) == 0


def test_running_jobs_are_limited_and_listed_in_order() -> None:
    d = Driver()
    operations = [d.new_operation_id() for _ in range(limits.JOBS_MAX)][::-1]
    for operation in operations:
        assert isinstance(d.execute(c.JobStart(operation, PURGE, ALL)), list)
    assert isinstance(d.execute(c.JobStart(b"x" * 16, PURGE, ALL)), Backpressure)
    assert queries.list_unfinished_jobs(d.txn) == operations


def test_retry_resets_crash_count() -> None:
    d = Driver(Settings(crashes_max=1))
    d.open_session()
    d.submit(1)
    d.execute(c.LeasesExpire([list(d.claim()[0])]))
    assert (d.view(1)["reason"], d.view(1)["crashes"]) == ("poison", 1)
    d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
    assert d.view(1)["crashes"] == 0


def test_job_ignores_unclaimed_task_that_ends_later() -> None:
    d = Driver()
    operation = d.new_operation_id()
    d.execute(c.JobStart(operation, RETRY, ALL))
    d.now_ms += 1
    d.submit(1)
    d.execute(c.Cancel([id_of(1)], 0))
    assert steps(d, operation, 5)[-1][2:] == [0, 0, True]


def test_job_retries_each_task_once() -> None:
    """The tasks die again in the millisecond in which the job began, at positions after its cursor."""
    d = Driver()
    d.open_session()
    d.make_dead(1, 2)
    operation = d.new_operation_id()
    d.execute(c.JobStart(operation, RETRY, ALL))
    d.execute(c.JobStep(operation, 1))
    d.fail(*d.claim()[0], permanent=True)
    d.make_dead(3)
    assert steps(d, operation, 5)[-1][2:] == [2, 2, True]
    assert d.state(3) == "dead"
