"""Queue limits: when the leader wakes waiting claims, and how a blocked task is explained."""

from typing import Any

import pytest

from tests.support.explanations import explain
from tests.unit.statemachine.driver import SESSION, START_MS, Driver, id_of
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.limits.queue_capacity import QueueLimits
from tq.statemachine.views import queries


def driver_with_session(**settings: Any) -> Driver:
    d = Driver()
    d.open_session()
    limit(d, **settings)
    return d


def limit(d: Driver, **settings: Any) -> dict[tuple[int, int], int]:
    """Change the queue's limits, and return how many tasks became claimable, by queue and lane."""
    applied = d.apply(c.QueueSet(d.new_operation_id(), "default", "ana", [list(pair) for pair in settings.items()]))
    assert isinstance(applied.responses[0], dict)
    return applied.ready


def blocking_limit(d: Driver, n: int) -> Any:
    return explain(d.txn, id_of(n), d.now_ms, None)[1].get("limit")


def test_waiters_are_woken_only_for_claimable_tasks() -> None:
    d = driver_with_session(concurrency=2)
    spec = [c.Submit([])]
    assert d.apply(*spec).ready == {}
    d.submit(1, 2, 3, 4)
    assert d.machine.queue_capacity(0) == 2
    (first, second) = d.claim(5)
    assert not d.machine.has_ready(["default"], ["echo"])
    assert blocking_limit(d, 3) == {"name": "concurrency", "value": 2, "running": 2}
    applied = d.apply(c.Report(b"s" * 16, [[*first, 0, ["t", b""]]], 0))
    assert applied.ready == {(0, 0): 1}
    assert d.apply(c.LeasesExpire([list(second)])).ready == {(0, 0): 2}
    assert limit(d, concurrency=None) == {(0, 0): 3}


def test_blocked_claim_writes_nothing() -> None:
    d = driver_with_session(rate="10/s")
    d.submit(1, 2)
    assert len(d.claim(2)) == 1
    due = queries.next_due_ms(d.txn, Timer.QUEUE_LIMIT, d.machine.settings)
    assert due == START_MS + 100
    assert not d.machine.has_ready(["default"], ["echo"])
    assert blocking_limit(d, 2) == {"name": "rate", "value": "10/s", "opens_in_ms": 100}
    digest = d.digest()
    assert d.claim(2) == []
    assert d.digest() == digest
    d.now_ms += 100
    applied = d.apply(c.Advance(int(Timer.QUEUE_LIMIT), 500, 0))
    assert applied.responses == [1]
    assert applied.ready == {(0, 0): 1}
    assert len(d.claim(2)) == 1
    assert queries.next_due_ms(d.txn, Timer.QUEUE_LIMIT, d.machine.settings) is None, "nobody waits"


def test_queue_without_rate_leaves_no_rows() -> None:
    d = Driver()
    d.open_session()
    d.submit(1, 2)
    before = d.digest()
    limit(d, rate="10/s")
    limit(d, rate=None)
    d.now_ms += d.machine.settings.tombstone_keep_ms
    d.advance(Timer.OPERATION)
    d.restart()
    assert d.machine.has_ready(["default"], ["echo"])
    assert before != d.digest(), "log time and format"


def test_limited_queue_is_not_prefetched() -> None:
    d = driver_with_session(concurrency=5)
    d.submit(1, 2, 3)
    ahead = [len(d.execute(c.ClaimAhead(SESSION, seq, [], 3, slots))) for seq, slots in ((100, 1), (101, 0), (102, 2))]
    assert ahead == [1, 0, 2]


def test_queue_rate_change_applies_immediately() -> None:
    d = driver_with_session(rate="1/h")
    d.submit(1, 2)
    assert len(d.claim(2)) == 1
    assert limit(d, rate="10/s") == {}
    assert queries.next_due_ms(d.txn, Timer.QUEUE_LIMIT, d.machine.settings) == START_MS + 100
    d.now_ms += 100
    assert d.apply(c.Advance(int(Timer.QUEUE_LIMIT), 500, 0)).ready == {(0, 0): 1}
    assert len(d.claim(2)) == 1


def test_entry_checks_only_limits_of_changed_queues(monkeypatch: pytest.MonkeyPatch) -> None:
    """A cluster may have a limited queue for each customer."""
    d = Driver()
    for n in range(5):
        d.submit(n, queue=f"q{n}")
        d.execute(c.QueueSet(d.new_operation_id(), f"q{n}", "ana", [["concurrency", 1], ["rate", "1/s"]]))
    lookups = []
    free = QueueLimits.capacity
    monkeypatch.setattr(
        QueueLimits, "capacity", lambda self, queue, now_ms: lookups.append(queue) or free(self, queue, now_ms)
    )
    d.submit(10, queue="q3")
    d.submit(11, queue="free")
    assert set(lookups) == {d.machine.queue_number("q3"), d.machine.queue_number("free")}
