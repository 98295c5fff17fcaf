"""Tests that the shared queue summary is correct and fresh, and that its cost depends on what has changed."""

from typing import Any

import pytest

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.rig import BrokerRig, complete, fail, id_of, task, task_id
from tq.broker.stats import queue_summary
from tq.model.views import BlockedView
from tq.protocol import messages as m
from tq.sim.random import SeededRandom
from tq.statemachine.views import queries

MANY = 300


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def queues_read(rig: BrokerRig, min_index: int = 0) -> queue_summary.QueueSummary:
    making = rig.broker.statistics.queue_summary.get(min_index)
    while True:
        try:
            next(making)
        except StopIteration as end:
            summary: queue_summary.QueueSummary = end.value
            return summary


def scanned(rig: BrokerRig) -> list[dict[str, Any]]:
    broker = rig.broker
    rows = [row for page in queries.queue_pages(broker.txn, broker.replica.log_time.now_ms()) for _number, row in page]
    return sorted(rows, key=lambda row: str(row["name"]))


def fill(rig: BrokerRig, n: int = MANY) -> Any:
    client = rig.connect()
    client.submit(*[task(at, queue=f"queue-{at:03}") for at in range(n)])
    return client


def test_summary_always_matches_a_full_scan(rig: BrokerRig) -> None:
    client, random = rig.connect(), SeededRandom(7)
    session = client.register(types=("work", "other"), queues=("a", "b", "c"))
    held: list[list[Any]] = []
    for step in range(1, 300):
        queue = "abc"[random.below(3)]
        match random.below(9):
            case 0 | 1 | 2:
                fields: dict[str, Any] = {"delay_ms": 500} if random.below(4) == 0 else {}
                client.submit(task(step, "work" if step % 3 else "other", queue=queue, **fields))
            case 3:
                held += client.claim(session, step, 3)
            case 4 | 5 if held:
                grant = held.pop()
                client.report(session, complete(grant) if step % 2 else fail(grant, permanent=step % 4 == 0))
            case 6:
                client.call(m.CancelTask, [task_id(random.below(step))], 0)
            case 7:
                changes = {"paused": bool(random.below(2))} if step % 2 else {"max_length": random.below(9) + 50}
                client.call(m.SetQueue, b"operation%07d" % step, queue, changes, "me")
            case _:
                rig.advance_ms(queue_summary.CACHE_MS)
                client.heartbeat(session, *[[id_of(grant), grant[3]] for grant in held])
        rows = client.call(m.Queues).queues
        for row in rows:
            assert row.get("blocked", 0) == (sum(row["pending"].values()) if row["settings"]["paused"] else 0), step
        assert [
            {name: row[name] for name in row if name not in BlockedView.__annotations__} for row in rows
        ] == scanned(rig), step


def test_blocked_tasks_age_and_become_ready_although_no_counter_changes(rig: BrokerRig) -> None:
    client = rig.connect()
    client.call(m.SetQueue, b"operation".ljust(16), "default", {"rate": "1/5s"}, "me")
    client.submit(task(1), task(2))
    session = client.register()
    client.report(session, complete(*client.claim(session, 1)))
    rig.advance_ms(2_000)
    [row] = client.call(m.Queues).queues
    assert (row["blocked"], row["oldest_blocked_id"], row["oldest_blocked_age_ms"]) == (1, task_id(2), 2_000)
    assert client.call(m.Stats).stats["tasks_blocked"] == 1
    rig.advance_ms(3_500)
    [row] = client.call(m.Queues).queues
    assert "blocked" not in row


def test_removed_queue_disappears(rig: BrokerRig) -> None:
    client = fill(rig, 2)
    assert len(queues_read(rig).rows) == 2
    client.call(m.CancelTask, [task_id(0)], 0)
    client.call(m.PurgeTasks, b"purge".ljust(16), [task_id(0)], None)
    assert [row["name"] for row in queues_read(rig).rows] == ["queue-001"]


def test_summary_is_cached_for_a_second_unless_min_index_is_newer(rig: BrokerRig) -> None:
    client = fill(rig)
    first = queues_read(rig)
    assert queues_read(rig) is first
    client.submit(*[task(at, queue=f"queue-{at:03}") for at in range(MANY, 2 * MANY)])
    assert queues_read(rig) is first
    assert len(queues_read(rig, rig.broker.applied_index).rows) == 2 * MANY
    rig.clock.advance_ms(queue_summary.CACHE_MS)
    assert queues_read(rig).rows[0]["oldest_ready_age_ms"] == queue_summary.CACHE_MS


def test_unchanged_queues_are_not_read_again(rig: BrokerRig) -> None:
    client = fill(rig)
    full_cost = count_bytecodes(lambda: queues_read(rig))
    client.submit(task(MANY, queue="queue-007"))
    assert count_bytecodes(lambda: queues_read(rig)) < full_cost / 5


def test_disconnected_caller_does_not_block_a_refresh(rig: BrokerRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "PAGE_READS", 20)
    fill(rig)
    leaves = rig.broker.statistics.queue_summary.get()
    next(leaves)
    del leaves
    assert len(queues_read(rig).rows) == MANY


def test_concurrent_callers_share_one_refresh(rig: BrokerRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "PAGE_READS", 20)
    fill(rig)
    requesters = [rig.broker.statistics.queue_summary.get() for _ in range(10)]
    actual: list[queue_summary.QueueSummary] = []
    pieces = 0
    while requesters:
        for requester in list(requesters):
            try:
                next(requester)
                pieces += 1
            except StopIteration as end:
                actual.append(end.value)
                requesters.remove(requester)
    assert len(actual) == 10
    assert all(sample is actual[0] for sample in actual)
    assert pieces < 2 * MANY * queries.QUEUE_COST / 20 + 10


def test_replaced_state_refreshes_all_queues(rig: BrokerRig) -> None:
    fill(rig)
    queues_read(rig)
    rig.broker.replica.applier.checkpoint()
    rig.broker.replica.applier.on_state_replaced()
    assert queues_read(rig, rig.broker.applied_index).rows == scanned(rig)
