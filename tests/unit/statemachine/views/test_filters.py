"""Decoding filters from requests and commands. test_listing.py and test_bulk_jobs.py cover matching."""

from typing import Any

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq.errors import InvalidRequest, InvalidState
from tq.model import cbor
from tq.model.enums import State
from tq.statemachine import commands as c
from tq.statemachine.views.filters import Filter, Matcher
from tq.store.tables import Table

RETRY, PURGE = 0, 1


@pytest.mark.parametrize(
    "fields",
    [
        {"no": 1},
        {"state": "gone"},
        {"state": 3},
        {"state": []},
        {"state": ["dead", 3]},
        {"queue": 5},
        {"tag": b"t"},
        {"worker": 1},
        {"error": 1},
        {"payload": 1},
        {"payload": ""},
        {"id_prefix": ""},
        {"id_prefix": "xyz"},
        {"id_prefix": "0" * 33},
        {"ended_before_ms": "x"},
        {"created_since_ms": -1},
        {"ended_since_ms": 1 << 63},
    ],
)
def test_invalid_filter_names_the_field(fields: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest) as error:
        Filter.from_map(fields)
    assert error.value.detail["field"] in ("filter", *[f"filter.{name}" for name in fields])


@pytest.mark.parametrize(
    ("fields", "size"),
    [
        ({}, 5),
        ({"state": "dead", "queue": "q", "type": "t", "tag": "g", "ended_before_ms": 5}, 5),
        ({"state": ["dead"]}, 5),
        ({"state": ["dead", "expired"]}, 12),
        ({"state": "failed"}, 12),
        ({"state": "dead", "worker": "w"}, 12),
        ({"id_prefix": "0198-F3"}, 12),
        ({"error": "E", "created_since_ms": 1, "created_before_ms": 2, "ended_since_ms": 3}, 12),
    ],
)
def test_filter_round_trips_in_oldest_format(fields: dict[str, Any], size: int) -> None:
    task_filter = Filter.from_map(fields)
    command = task_filter.to_command()
    assert len(command) == size
    assert Filter.from_command(cbor.loads(cbor.dumps(command))) == task_filter
    assert c.JobStart(bytes(16), RETRY, command).format == (1 if size == 5 else 2)


def test_payload_filter_needs_newer_format() -> None:
    task_filter = Filter.from_map({"payload": "ana", "queue": "q"})
    command = task_filter.to_command()
    assert Filter.from_command(command) == task_filter
    assert c.JobStart(bytes(16), RETRY, command).format == c.JobBegin(bytes(16), RETRY, command).format == 4
    assert c.JobBegin(bytes(16), RETRY, Filter.from_map({"place": "f"}).to_command()).format == 3


@pytest.mark.parametrize(
    "fields",
    [
        [],
        [None] * 6,
        [9, None, None, None, None],
        [True, None, None, None, None],
        [None, 5, None, None, None],
        [None, None, None, None, -1],
        [None] * 5 + [[]] + [None] * 6,
        [None] * 5 + [[9]] + [None] * 6,
        [None] * 5 + [5] + [None] * 6,
        [None] * 6 + ["xyz"] + [None] * 5,
        [None] * 7 + [1] + [None] * 4,
        [None] * 11 + ["x"],
    ],
)
def test_malformed_command_filter_is_rejected(fields: list[Any]) -> None:
    with pytest.raises(InvalidRequest):
        Filter.from_command(fields)
    d = Driver()
    assert isinstance(d.execute(c.JobStart(d.new_operation_id(), PURGE, fields)), InvalidRequest)
    assert d.txn.count(Table.JOBS) == 0


def test_state_groups_expand_to_states() -> None:
    final_states = (State.COMPLETED, State.CANCELLED, State.EXPIRED, State.SKIPPED, State.DEAD)
    assert Filter.from_map({"state": "ended"}).states == final_states
    assert Filter.from_map({"state": ["failed", "running"]}).states == (State.RUNNING, *final_states[1:])
    assert Filter.from_map({"state": "queued"}).states == (State.WAITING, State.SCHEDULED, State.PENDING)
    assert Filter.from_map({"state": "live"}).states == (State.WAITING, State.SCHEDULED, State.PENDING, State.RUNNING)


def test_closed_session_matches_its_completed_tasks() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    d.complete(*d.claim()[0])
    d.make_dead(2)
    session = b"session".ljust(16, b"-")

    def matching_numbers(worker: str) -> list[int]:
        matcher = Matcher(d.txn, Filter.from_map({"worker": worker}))
        raws = d.txn.scan(Table.TASKS, bytes(16), None, 10)
        return [int.from_bytes(id, "big") for id, raw in raws if matcher.matches(id, raw)]

    assert matching_numbers(session.hex()) == matching_numbers("worker") == [1, 2]
    d.execute(c.SessionClose(session))
    assert matching_numbers(session.hex()) == [1]
    assert matching_numbers("worker") == [1, 2]


def run(d: Driver, verb: int, fields: dict[str, Any]) -> int:
    operation = d.new_operation_id()
    assert not isinstance(d.execute(c.JobStart(operation, verb, Filter.from_map(fields).to_command())), Exception)
    for _ in range(100):
        status = d.execute(c.JobStep(operation, 2))
        if status[4]:
            return int(status[2])
    raise AssertionError("a job without end")


def test_jobs_take_the_same_filters() -> None:
    d = Driver()
    d.open_session()
    d.make_dead(1)
    d.submit(2)
    d.fail(*d.claim()[0], permanent=True, error=["shop.OutOfStock", "m", "t"])
    d.submit(3)
    d.execute(c.Cancel([id_of(3)], 0))
    d.now_ms += 10
    d.submit(4, 5)
    d.complete(*d.claim()[0])
    d.fail(*d.claim()[0], permanent=True)
    assert run(d, RETRY, {"error": "OutOfStock"}) == 1
    assert run(d, RETRY, {"state": ["cancelled", "dead"], "ended_before_ms": d.now_ms}) == 2
    assert run(d, RETRY, {"ended_since_ms": d.now_ms + 1}) == 0
    assert run(d, PURGE, {"worker": "worker", "created_since_ms": d.now_ms}) == 2
    assert [d.state(n) for n in (1, 2, 3)] == ["pending"] * 3


def test_job_rejects_inapplicable_states() -> None:
    d = Driver()
    for verb, states in (
        (RETRY, "ended"),
        (RETRY, ["dead", "completed"]),
        (PURGE, "live"),
        (PURGE, ["dead", "running"]),
    ):
        response = d.execute(c.JobStart(d.new_operation_id(), verb, Filter.from_map({"state": states}).to_command()))
        assert isinstance(response, InvalidState), states
