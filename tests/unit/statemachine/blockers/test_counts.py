"""The number of blocked tasks, the oldest of them, and the cost of finding both."""

import itertools
import random

import pytest

from tests.unit.statemachine.blockers.queue_settings import set_queue
from tests.unit.statemachine.driver import START_MS, CountingTxn, Driver, id_of
from tests.unit.statemachine.limits.limit_driver import LimitDriver, use
from tq.statemachine import commands as c
from tq.statemachine.blockers import counts
from tq.statemachine.blockers.counts import count_blocked
from tq.statemachine.blockers.oldest import OldestBlocked


@pytest.fixture
def d():
    driver = Driver()
    driver.open_session()
    return driver


def blocked(d):
    return count_blocked(d.txn, 0, d.machine.gates(d.now_ms)).tasks


def oldest(d, search=None, keys_max=10):
    gates = d.machine.gates(d.now_ms)
    return (search or OldestBlocked(0)).search(d.txn, gates, count_blocked(d.txn, 0, gates).lines, keys_max).blocked


@pytest.mark.parametrize("seed", range(30))
def test_ready_tasks_are_those_that_unlimited_workers_can_claim(d, seed):
    rng = random.Random(seed)
    set_queue(d, concurrency=rng.choice([None, None, 8]))
    kinds = [{}, {"order_key": "a"}, {"order_key": "b"}, {"concurrency_key": ("c", 5)}, {"concurrency_key": ("d", 1)}]
    for n in range(40):
        d.submit(n, priority=rng.choice([100, 200]), **rng.choice(kinds))
    pending = 40 - len(d.claim(rng.randint(1, 8)))
    assert pending - blocked(d) == len(d.claim(100))


def test_heads_that_an_open_limit_keeps_out_of_ready_are_not_blocked(d):
    for n in range(30):
        d.submit(n, concurrency_key=("all", 8), rate_key=(f"customer {n}", "1/h"))
    assert blocked(d) == 22


def test_paused_queue_is_blocked(d):
    d.submit(1, 2)
    set_queue(d, paused=True)
    assert (blocked(d), oldest(d)) == (2, (START_MS, id_of(1)))


@pytest.mark.parametrize("is_queue_rate", [False, True])
def test_open_rate_limit_allows_as_many_tasks_as_are_running(d, is_queue_rate):
    set_queue(d, **{"rate" if is_queue_rate else "key_rate": "1/s"})
    d.submit(*range(20), **({} if is_queue_rate else {"rate_key": ("llm", "")}))
    for running in (1, 2, 3):
        d.claim()
        assert blocked(d) == 20 - running
        d.now_ms += 1_000
        d.advance(c.Timer.KEY_LIMIT)
        assert blocked(d) == 20 - running
        d.now_ms += 500
        assert blocked(d) == 20 - 2 * running
        assert oldest(d).since_ms == START_MS


def test_long_subqueue_is_not_counted_to_its_end(d, monkeypatch):
    monkeypatch.setattr(counts, "SUBQUEUE_ROWS_MAX", 50)
    d.submit(*range(300), concurrency_key=("k", 400))
    assert blocked(d) == 0
    d.claim(100)
    assert blocked(d) == 100


@pytest.mark.parametrize("option", ["order_key", "concurrency_key"])
def test_search_finds_a_starving_key_in_one_pass_and_forgets_it_when_it_ends(d, option):
    for n in range(50):
        d.submit(n, 100 + n, **{option: f"k{n}" if option == "order_key" else (f"k{n}", 1)})
        d.now_ms += 1
    assert len(d.claim(100)) == 50
    search = OldestBlocked(0)
    assert [oldest(d, search) for _ in range(10)][4:] == [(START_MS, id_of(100))] * 6
    d.execute(c.Cancel([id_of(100)], 0))
    assert [oldest(d, search) for _ in range(5)][-1] == (START_MS + 1, id_of(101))


def test_reads_do_not_grow_with_the_number_of_keys():
    def reads(key_count):
        d = Driver()
        d.open_session()
        for n in range(key_count):
            d.submit(*range(3 * n, 3 * n + 3), concurrency_key=(f"k{n}", 1))
        d.claim(key_count // 2)
        txn = CountingTxn(d.txn)
        OldestBlocked(0).search(
            txn, d.machine.gates(d.now_ms), count_blocked(txn, 0, d.machine.gates(d.now_ms)).lines, 10
        )
        return txn.reads

    assert reads(400) == reads(100)


def test_keys_behind_a_closed_shared_limit_are_not_read():
    def reads(key_count):
        d = LimitDriver(api=("concurrency", "1"), tenant=("concurrency", "1"))
        for n in range(key_count):
            d.add([2 * n, 2 * n + 1], use("api"), use("tenant", key=f"k{n}"))
            d.now_ms += 1
        assert d.start() == [0]
        assert (blocked(d), oldest(d, keys_max=key_count).since_ms) == (2 * key_count - 1, START_MS)
        txn = CountingTxn(d.txn)
        count_blocked(txn, 0, d.machine.gates(d.now_ms))
        return txn.reads

    assert reads(20) == reads(2)


def test_search_finds_the_tasks_of_its_own_queue_that_a_key_of_a_named_limit_blocks():
    d = LimitDriver(daily=("quota", "1/d"))
    for n, queue in enumerate(["a", "b", "a", "b"]):
        d.add([n], use("daily", key="acme"), queue=queue)
        d.now_ms += 1
    assert d.start() == [0]
    for name, n in [("a", 2), ("b", 1)]:
        queue = d.machine.queue_number(name)
        lines = count_blocked(d.txn, queue, d.machine.gates(d.now_ms)).lines
        assert OldestBlocked(queue).search(d.txn, d.machine.gates(d.now_ms), lines, 10).blocked == (
            START_MS + n,
            id_of(n),
        )


def test_reads_do_not_grow_with_the_number_of_other_limited_queues():
    def reads(queue_count):
        d = LimitDriver(api=("concurrency", "1"))
        d.add([0, 1], use("api"))
        for n in range(queue_count):
            d.add([2 + n], use("api"), queue=f"tenant{n}")
        assert d.start() == [0]
        txn = CountingTxn(d.txn)
        assert count_blocked(txn, 0, d.machine.gates(d.now_ms)).tasks == 1
        return txn.reads

    assert reads(50) == reads(2)


@pytest.mark.parametrize(
    ("unused_keys", "unused_length", "closed_length", "lowest", "highest"),
    [(1, 3_000, 0, 0, 0), (100, 30, 0, 0, 0), (1_200, 3, 0, 0, 0), (1, 3_000, 5, 5, 5), (100, 2, 3_000, 2_950, 3_000)],
)
def test_unseen_tasks_are_divided_between_unused_and_closed_keys(
    unused_keys, unused_length, closed_length, lowest, highest
):
    d = LimitDriver(api=("rate", "1000/s"), daily=("quota", "1/d"))
    numbers = itertools.count()

    def add(count, limit):
        for start in range(0, count, 500):
            d.add(itertools.islice(numbers, min(500, count - start)), limit)

    add(closed_length + 1, use("daily", key="closed"))
    d.start()
    for key in range(unused_keys):
        add(unused_length, use("api", key=str(key)))
    assert lowest <= blocked(d) <= highest


@pytest.mark.parametrize(("per_s", "is_unused"), [(4, True), (54, True), (150, False), (190, False)])
def test_rate_with_a_full_burst_is_unused_only_if_tasks_start_slowly(per_s, is_unused):
    d = LimitDriver(api=("rate", "200/s"))
    d.add(range(500), use("api"))
    for _ in range(per_s):
        d.start(1)
        d.now_ms += 1_000 // per_s
    assert (blocked(d) == 0) is is_unused


def test_slots_that_were_recently_in_use_are_not_unused(d):
    set_queue(d, concurrency=100)
    d.submit(*range(300))
    gates = d.machine.gates(d.now_ms)
    assert [count_blocked(d.txn, 0, gates, peak_running=peak).tasks for peak in (4, 100)] == [0, 200]
