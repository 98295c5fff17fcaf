"""Per-key limits: the cost of many blocked tasks, their explanations, and the cleanup of unused keys."""

from typing import Any

from tests.support.explanations import explain
from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.limits import key_limits
from tq.statemachine.views import queries
from tq.store import keys
from tq.store.tables import Table


def driver_with_session(**settings: Any) -> Driver:
    d = Driver()
    d.open_session()
    if settings:
        d.execute(c.QueueSet(d.new_operation_id(), "default", "ana", [list(pair) for pair in settings.items()]))
    return d


def blocking_limit(d: Driver, n: int) -> Any:
    return explain(d.txn, id_of(n), d.now_ms, None)[1].get("limit")


def ready(d: Driver) -> int:
    """Return the number of claimable tasks."""
    return sum(d.machine.ready_counts.values())


def fire_key_timers(d: Driver) -> int:
    """Fire all key timers that are due, and return the number of log entries that this took."""
    entries = 0
    for kind in (Timer.KEY_LIMIT, Timer.KEYS_SET):
        while (due := queries.next_due_ms(d.txn, kind, d.machine.settings)) and due <= d.now_ms:
            d.advance(kind)
            entries += 1
    return entries


def test_blocked_tasks_are_not_read() -> None:
    d = driver_with_session()
    d.submit(*range(500), concurrency_key=("k", 2))
    assert ready(d) == 1
    assert len(d.claim(10)) == 2
    assert ready(d) == 0
    digest = d.digest()
    assert d.claim(10) == []
    assert d.digest() == digest
    assert d.queues()[0]["pending"]["normal"] == 498


def test_key_with_many_lanes_updates_in_batches() -> None:
    d = driver_with_session()
    for n in range(300):
        d.submit(n, concurrency_key=("all", 2), rate_key=(f"customer {n}", "1/h"))
    assert ready(d) == key_limits.VISIBLE_HEADS_MAX
    done = []
    while granted := d.claim(10):
        assert len(granted) <= 2
        done += granted
        for grant in granted:
            d.complete(*grant)
        fire_key_timers(d)
    assert [int.from_bytes(id, "big") for id, _ in done] == list(range(300)), "in order, and none was forgotten"


def test_blocked_tasks_do_not_hide_a_ready_task() -> None:
    d = driver_with_session()
    for n in range(150):
        d.submit(n, concurrency_key=("all", 1), rate_key=(f"customer {n}", "1/h"))
        d.submit(1_000 + n, concurrency_key=("all", 1), rate_key=(f"customer {n}", "1/h"))
    for _ in range(150):
        ((id, fence),) = d.claim(10)
        d.complete(id, fence)
        fire_key_timers(d)
    assert d.claim(10) == []
    d.submit(2_000, concurrency_key=("all", 1), rate_key=("somebody else", "1/h"))
    assert [id for id, _ in d.claim(10)] == [id_of(2_000)]


def test_closed_limit_is_not_visited_per_type() -> None:
    d = Driver()
    types = [f"type{n}" for n in range(limits.KEY_LIMIT_SLICE_TASKS + 1)]
    d.open_session(types=tuple(types))
    for n, type_ in enumerate(types):
        d.submit(n, type=type_, rate_key=("r", "1/m"))
    assert len(d.claim(10)) == 1
    d.advance(Timer.KEY_LIMIT)
    assert (queries.next_due_ms(d.txn, Timer.KEY_LIMIT, d.machine.settings) or 0) > d.now_ms


def test_queue_limit_change_applies_to_all_keys() -> None:
    d = driver_with_session()
    for n in range(250):
        d.submit(2 * n, 2 * n + 1, concurrency_key=(f"k{n}", 0))
    assert len(d.claim(1_000)) == 250
    d.execute(c.QueueSet(d.new_operation_id(), "default", "ana", [["key_concurrency", 2]]))
    assert ready(d) == limits.KEY_LIMIT_SLICE_TASKS
    assert fire_key_timers(d) == 2
    assert len(d.claim(1_000)) == 250


def test_explain_names_the_blocking_limit() -> None:
    d = driver_with_session()
    d.submit(1, 2, concurrency_key=("k", 1))
    d.submit(3, 4, order_key="o")
    d.submit(5, 6, rate_key=("r", "1/m"))
    assert len(d.claim(10)) == 3
    one, three = id_of(1), id_of(3)
    assert blocking_limit(d, 2) == {"name": "concurrency_key", "value": "k", "most": 1, "running": 1, "held_by": [one]}
    assert blocking_limit(d, 4) == {"name": "order_key", "value": "o", "held_by": [three]}
    assert blocking_limit(d, 6) == {"name": "rate_key", "value": "r", "rate": "1/m", "opens_in_ms": 60_000}


def test_unused_keys_leave_no_rows() -> None:
    d = driver_with_session()
    for n in range(20):
        d.submit(n, concurrency_key=(f"k{n}", n % 2), rate_key=(f"r{n}", "1/s"), order_key=f"o{n}", fair_key=f"f{n}")
    for grant in d.claim(20):
        d.complete(*grant)
    d.now_ms += d.machine.settings.tombstone_keep_ms
    fire_key_timers(d)
    remaining = {key[:2] for key, _ in d.txn.scan(Table.KEYS, b"\0", None, 1_000)}
    assert remaining == {keys.fair_mark()[:2], b"fk", b"fl"}, "of turns, until the name of the queue is forgotten"


def test_blocked_task_is_listed_as_pending() -> None:
    d = driver_with_session()
    d.submit(1, 2, 3, concurrency_key=("k", 1))
    d.claim(1)
    tasks, _ = queries.list_tasks(d.txn, {"state": "pending"}, 10, None)
    assert {task["id"] for task in tasks} == {id_of(2), id_of(3)}


def test_limited_task_is_listed_once() -> None:
    d = driver_with_session()
    d.submit(1, 2, 3, concurrency_key=("k", 2))
    (id, fence), _ = d.claim(2)
    d.fail(id, fence)
    tasks, _ = queries.list_tasks(d.txn, {"state": ["scheduled", "pending", "running"]}, 10, None)
    assert [task["id"] for task in tasks] == [id_of(3), id_of(2), id_of(1)]


def test_key_rate_change_applies_immediately() -> None:
    d = driver_with_session(key_rate="1/h")
    d.submit(1, 2, rate_key=("of the queue", ""))
    d.submit(3, 4, rate_key=("own", "2/h"))
    assert len(d.claim(4)) == 2
    d.execute(c.QueueSet(d.new_operation_id(), "default", "ana", [["key_rate", "10/s"]]))
    d.submit(5, rate_key=("own", "10/s"))
    assert d.claim(4) == []
    d.now_ms += 100
    fire_key_timers(d)
    assert [id for id, _ in d.claim(4)] == [id_of(2), id_of(4)]


def test_claim_hides_head_whose_limit_closed() -> None:
    d = Driver()
    d.open_session(types=("echo", "other"))
    for n in range(6):  # Each task has a higher priority than the last, so each becomes a head.
        d.submit(n, priority=100 + n, concurrency_key=("c", 1), rate_key=(f"r{n}", ""))
    assert [id for id, _ in d.claim()] == [id_of(5)]
    assert ready(d) == 1
    d.submit(7, type="other", priority=200)
    assert [id for id, _ in d.claim(5)] == [id_of(7)]
    assert ready(d) == 0
