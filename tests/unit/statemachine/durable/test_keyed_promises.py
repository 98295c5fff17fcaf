"""Tests of the reuse of a promise's key, and of such a promise's position in task listings."""

from typing import Any

import pytest

from tests.unit.statemachine.driver import Driver
from tq import limits
from tq.model.enums import Outcome, SubmitOutcome
from tq.model.task_spec import Spec, encode, promise_id
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.replay_only import DURABLE_FORMAT
from tq.statemachine.views import listing
from tq.store.tables import Table

ANSWER = [int(Outcome.COMPLETE), ["text/plain", b"yes"]]


def request(d: Driver, key: int, **fields: Any) -> Any:
    return d.execute(c.Submit([encode(Spec(promise_id("default", "ask", str(key)), "ask", b"", **fields))]))[0]


@pytest.mark.parametrize(
    ("kind", "ttl_ms"), [(Timer.RETENTION, limits.DAY_MS), (Timer.RESULT_TTL, 5)], ids=["purged", "value expired"]
)
def test_key_can_be_used_again_as_soon_as_its_value_is_gone(kind: Timer, ttl_ms: int) -> None:
    d = Driver()
    _outcome, _state, id, _error = request(d, 1, promise=True, result_ttl_ms=ttl_ms)
    d.execute(c.Settle(id, ANSWER, "me"))
    d.now_ms += ttl_ms
    assert d.advance(kind) == 1
    assert d.txn.count(Table.KEYS) == 0
    assert request(d, 1, promise=True)[0] == SubmitOutcome.CREATED


def submit_mixed(d: Driver, keys: range) -> list[bytes]:
    """Submit promises, ordinary tasks, and ordinary tasks with the ID of a promise. Return their IDs."""
    ids = []
    for key in keys:
        d.now_ms += 1
        if key % 3:
            request(d, key, promise=key % 3 == 1)
            ids.append(promise_id("default", "ask", str(key)))
        else:
            ids.append(d.now_ms.to_bytes(6) + bytes(10))
            d.execute(c.Submit([encode(Spec(ids[-1], "ask", b""))]))
    return ids


def list_ids(d: Driver, fields: dict[str, Any], limit: int, *, oldest_first: bool) -> list[bytes]:
    ids, cursor = [], None
    while True:
        tasks, cursor = listing.list_tasks(d.txn, fields, limit, cursor, oldest_first=oldest_first)
        ids += [task["id"] for task in tasks]
        if cursor is None:
            return ids if oldest_first else ids[::-1]


@pytest.mark.parametrize("oldest_first", [False, True])
@pytest.mark.parametrize("limit", [1, 4, 100])
def test_promises_are_listed_in_the_order_of_their_creation(limit: int, oldest_first: bool) -> None:
    d = Driver()
    ids = submit_mixed(d, range(15))
    assert list_ids(d, {}, limit, oldest_first=oldest_first) == ids
    assert list_ids(d, {"state": ["waiting"]}, limit, oldest_first=oldest_first) == ids[1::3]
    pending = [id for id in ids if id not in ids[1::3]]
    assert list_ids(d, {"state": ["pending"]}, limit, oldest_first=oldest_first) == pending
    by_id = sorted(ids[1::3] + ids[2::3])
    assert list_ids(d, {"id_prefix": b"prom".hex()}, limit, oldest_first=oldest_first) == by_id
    d.execute(c.Cancel(ids, 0))
    d.now_ms += limits.DAY_MS
    d.advance(Timer.RETENTION)
    assert d.txn.count(Table.KEYS) == 0


@pytest.mark.parametrize("oldest_first", [False, True])
def test_promises_of_an_older_format_are_the_oldest_until_they_get_their_positions(oldest_first: bool) -> None:
    d = Driver(format_=DURABLE_FORMAT)
    ids = submit_mixed(d, range(30))
    assert list_ids(d, {}, 2, oldest_first=oldest_first) == sorted(ids[1::3] + ids[2::3]) + ids[::3]
    d.format = FORMAT
    ids += submit_mixed(d, range(30, 32))
    assert sorted(list_ids(d, {}, 2, oldest_first=oldest_first)) == sorted(ids)
    ids += submit_mixed(d, range(32, 36))
    assert list_ids(d, {}, 2, oldest_first=oldest_first) == ids
