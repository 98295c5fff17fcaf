"""Tests of prefetching tasks that have named limits: how many, what they cost, and when they are recalled."""

import pytest

from tests.unit.statemachine.driver import SESSION, id_of
from tests.unit.statemachine.limits.limit_driver import LimitDriver, use
from tq.model.enums import Feature, Outcome
from tq.model.named_limits import Settlement
from tq.model.task_spec import parse
from tq.protocol.grants import decode_grants
from tq.statemachine import commands as c
from tq.statemachine.limits.definitions import limit_id

RATE, QUOTA, SLOTS = ("rate", "10/s burst 21"), ("quota", "400/m"), ("concurrency", "8")
each_key = pytest.mark.parametrize("key", [None, "acme"])


def backlog(value, key=None):
    d = LimitDriver(api=value)
    d.now_ms += -d.now_ms % 60_000
    d.add(range(1, 61), use(key=key))
    return d


def prefetch(d, session=SESSION):
    grants = decode_grants(d.execute(c.ClaimAhead(session, d.index, [], 100, 0)))
    fences = {int.from_bytes(parse(grant.spec).id): grant.fence for grant in grants}
    d.fences |= fences
    return list(fences)


@each_key
@pytest.mark.parametrize(("value", "total"), [(RATE, 21), (SLOTS, 8)])
def test_prefetching_leaves_most_of_a_limit_to_free_slots_and_is_refunded(value, total, key):
    d = backlog(value, key)
    assert (prefetch(d), prefetch(d)) == ([1, 2, 3, 4], [])
    assert len(d.start()) == total - 4
    d.execute(c.Cancel([id_of(1)], 1_000))
    for n in (1, 2, 3, 4):
        d.end(n, Outcome.UNSTARTED)
    assert d.start() == [2, 3, 4, total + 1]


@each_key
@pytest.mark.parametrize("have_finished", [False, True])
def test_late_starts_count_toward_the_burst(key, have_finished):
    d = backlog(RATE, key)
    late = prefetch(d)
    d.wait(5_000)
    for n in late if have_finished else ():
        d.end(n)
    assert len(late + d.start()) == 21
    d.wait(1_000)
    assert len(d.start()) == 10


def test_long_prefetched_tasks_do_not_slow_down_a_lowered_rate():
    d = backlog(RATE)
    prefetch(d)
    d.execute(c.LimitChange("api", "set", None, "rate", "1/s burst 1"))
    d.wait(4_000)
    for _ in range(3):
        assert len(d.start()) == 1
        d.wait(1_000)


@each_key
def test_at_most_one_percent_of_a_quota_is_prefetched_and_it_is_refunded(key):
    d = backlog(QUOTA, key)
    assert (prefetch(d), prefetch(d)) == ([1, 2, 3, 4], [])
    for n in (1, 2, 3, 4):
        d.end(n, Outcome.UNSTARTED)
    assert prefetch(d) == [1, 2, 3, 4]


def test_quota_allows_no_prefetching_at_the_end_of_its_period():
    d = backlog(QUOTA)
    d.wait(59_000)
    assert prefetch(d) == []
    d.wait(1_000)
    assert len(prefetch(d)) == 4


def test_prefetching_does_not_overtake_a_task_that_needs_a_slot():
    d = LimitDriver(api=SLOTS, scarce=("concurrency", "1"))
    d.add([1], use())
    d.add([2], use("scarce"), priority=200)
    assert (prefetch(d), d.start(1), prefetch(d)) == ([], [2], [1])


def test_worker_that_ignores_recalls_prefetches_nothing():
    d, old = backlog(SLOTS), b"o" * 16
    d.open_session(old, types=("echo", Feature.LIMITS))
    assert prefetch(d, old) == []


@each_key
def test_only_a_correction_that_closes_the_limit_recalls_its_tasks(key):
    d = backlog(QUOTA, key)
    prefetch(d)
    for n, recalled in ((1, []), (2, [limit_id("api", key)])):
        settlement = Settlement(id_of(n), d.fences[n], 0, [["api", 200]])
        assert d.apply(c.LimitsSettle([settlement.to_wire()])).recalled_limits == recalled


@pytest.mark.parametrize("options", [{"limits": (use(),)}, {"order_key": "acme"}])
@pytest.mark.parametrize("crashes_max", [1, 2])
def test_task_without_a_slot_survives_a_worker_crash(options, crashes_max):
    d = LimitDriver(api=SLOTS)
    d.execute(c.SettingsSet(30_000, crashes_max, 60_000, 100, 60_000, 60_000))
    d.submit(1, **options)
    prefetched = prefetch(d)
    d.execute(c.SessionsEnd([SESSION]))
    assert (d.state(1), prefetched) == ("pending", [1] if crashes_max > 1 else [])
