"""Tests that large rows make slices of work shorter, and that the work is still completed."""

from typing import Any

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.auth.permissions import ALL_QUEUES
from tq.model import cbor
from tq.model.enums import JOB_CANCEL, JOB_PURGE, State
from tq.model.step_record import Kind
from tq.model.task_spec import Retry
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.durable import record_ids, references
from tq.statemachine.views import filters
from tq.statemachine.views.filters import Filter
from tq.statemachine.views.job_views import dry_run
from tq.statemachine.views.listing import list_visible_tasks
from tq.store.tables import Table

HALF_A_SLICE = bytes(limits.SLICE_BYTES_MAX // 2)
PART = 100_000
MATCHING = [id_of(n) for n in (2, 4, 5)]


@pytest.fixture
def d() -> Driver:
    d = Driver()
    d.open_session()
    return d


@pytest.mark.parametrize("kind", [Timer.RETENTION, Timer.RESULT_TTL])
def test_large_results_are_deleted_in_slices(d: Driver, kind: Timer) -> None:
    d.submit(1, 2, 3, **({"result_ttl_ms": 5} if kind is Timer.RESULT_TTL else {}))
    for grant in d.claim(3):
        d.complete(*grant, HALF_A_SLICE)
    d.now_ms += limits.DAY_MS
    assert [d.advance(kind) for _ in range(3)] == [2, 1, 0]
    assert d.txn.count(Table.RESULTS) == 0


def test_retention_does_not_starve_other_commands_of_its_entry(d: Driver) -> None:
    d.submit(1, 2, 3, payload=HALF_A_SLICE)
    d.execute(c.Cancel([id_of(n) for n in (1, 2, 3)], 0))
    d.make_dead(4)
    d.submit(5, delay_ms=5)
    d.now_ms += limits.DAY_MS
    retention = c.Advance(int(Timer.RETENTION), 500, 0)
    applied = d.apply(
        retention, c.Retry(d.new_operation_id(), [id_of(4)]), c.Advance(int(Timer.DUE), 500, 0), retention
    )
    assert applied.responses == [2, [[State.PENDING, None]], 1, 0]


def test_large_notes_expire_in_slices(d: Driver) -> None:
    d.execute(c.KeyValuesUpdate([[int(c.KeyValueAction.SET), key, HALF_A_SLICE, 5] for key in "abc"]))
    d.now_ms += 5
    assert [d.execute(c.KeyValuesExpire(500)) for _ in range(3)] == [2, 1, 0]


def test_large_tasks_of_a_fair_queue_become_due_in_slices(d: Driver) -> None:
    d.submit(1, 2, 3, payload=HALF_A_SLICE, fair_key="tenant", delay_ms=5)
    d.now_ms += 5
    assert [d.advance(Timer.DUE) for _ in range(3)] == [2, 1, 0]


def test_failure_of_a_large_task_does_not_read_its_spec(d: Driver) -> None:
    d.submit(1, payload=bytes(PART), retry=Retry(base_ms=70, jitter_milli=0))
    [grant] = d.claim()
    spec = d.txn.get(Table.SPECS, id_of(1))
    d.txn.delete(Table.SPECS, id_of(1))
    d.fail(*grant)
    d.txn.put(Table.SPECS, id_of(1), spec)
    assert d.view(1)["due_ms"] == d.now_ms + 70


def test_references_of_a_purged_task_are_deleted_in_slices(d: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(references, "_DELETED_MAX", 2)
    monkeypatch.setattr(record_ids, "read_ids", lambda _record, _format: [id_of(n) for n in range(2, 7)])
    record = cbor.dumps([int(Kind.TASKS)])
    d.submit(*range(1, 7))
    [grant] = d.claim()
    d.execute(c.StepsAppend([[*grant, 0, record, None, False]]))
    d.complete(*grant)
    d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    rows = [d.txn.count(Table.KEYS)]
    for _ in range(2):
        d.now_ms += 1
        d.advance(Timer.REFERENCES)
        rows.append(d.txn.count(Table.KEYS))
    assert rows == [6, 2, 0]


@pytest.fixture
def searched(d: Driver, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Store tasks whose payloads take several parts to search, and return a list of the sizes that are searched."""
    monkeypatch.setattr(limits, "SEARCH_BYTES_MAX", PART)
    large = bytes(3 * PART)
    across_parts = large[: 2 * PART - 1] + b"NeedLe" + large
    for n, payload in enumerate([large, across_parts, large + b"needl", b"needle", large + b"needle"], 1):
        d.submit(n, payload=payload)
    sizes: list[int] = []
    contains_any = filters._contains_any
    monkeypatch.setattr(
        filters, "_contains_any", lambda data, parts: sizes.append(len(data)) or contains_any(data, parts)
    )
    return sizes


def assert_one_part(sizes: list[int]) -> None:
    assert max(sizes, default=0) < PART + 10
    assert sum(sizes) < 2 * PART + 200, "the end of one payload and the start of the next"
    sizes.clear()


@pytest.mark.parametrize("oldest_first", [True, False])
def test_listing_searches_a_large_payload_in_parts(d: Driver, searched: list[int], oldest_first: bool) -> None:
    found, cursor = [], None
    for _ in range(10):
        chunks = list_visible_tasks(
            lambda: d.txn, {"payload": "needle"}, 9, cursor, ALL_QUEUES, oldest_first=oldest_first
        )
        try:
            while True:
                assert_one_part(searched)
                next(chunks)
        except StopIteration as stop:
            tasks, cursor = stop.value
        found += [task["id"] for task in tasks]
        if cursor is None:
            break
    assert found == sorted(MATCHING, reverse=not oldest_first)


@pytest.mark.parametrize("verb", [JOB_CANCEL, JOB_PURGE])
def test_bulk_operation_and_dry_run_search_a_large_payload_in_parts(d: Driver, searched: list[int], verb: int) -> None:
    if verb == JOB_PURGE:
        d.execute(c.Cancel([id_of(n) for n in range(1, 6)], 0))
    task_filter, found = Filter(payload="needle"), []
    for page in dry_run(d.txn, verb, task_filter, d.now_ms):
        assert_one_part(searched)
        found += [task.id for task in page]
    assert sorted(found) == MATCHING
    operation = d.new_operation_id()
    status: Any = d.execute(c.JobBegin(operation, verb, task_filter.to_command()))
    while not status["end"]:
        status = d.execute(c.JobStep(operation, 500))
        assert_one_part(searched)
        d.restart()
    assert (status["looked"], status["done"]) == (5, 3)
    untouched = State.PENDING if verb == JOB_CANCEL else State.CANCELLED
    assert d.state(1) == d.state(3) == untouched.name.lower()
