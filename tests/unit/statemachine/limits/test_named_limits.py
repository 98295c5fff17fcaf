"""Named limits in the state machine: charging, scheduling, pauses, steps and declarations."""

import pytest

from tests.unit.statemachine.driver import SESSION, CountingTxn, id_of
from tests.unit.statemachine.limits.limit_driver import GRANTED, STALE, WAITING, LimitDriver, use
from tq import limits
from tq.errors import Conflict, InvalidRequest, NotFound
from tq.model.enums import Outcome, ReportOutcome
from tq.model.named_limits import LimitUse
from tq.model.positions import GRANT_LIMITS
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine
from tq.statemachine.limits.gates import Gates
from tq.statemachine.tasks.task import NamedLimits

ONE_PER_SECOND = ("rate", "3600/h burst 1")
ONE_SLOT = ("concurrency", "1")
OTHER = b"other".ljust(16, b"-")
each_scope = pytest.mark.parametrize("key", [None, "tenant"])


# ---- Charging ----


@each_scope
def test_rate_allows_a_sixtieth_of_its_period_and_one_more_task_even_into_debt(key):
    d = LimitDriver(api=("rate", "6000/m"))
    d.add([1, 2], use(key=key, cost=50), queue="a")
    d.add([3, 4], use(key=key, cost=1000), queue="a")
    assert d.start() == [1, 2, 3]
    # The burst is part of the rate, which pays off 5,900 units in a minute.
    assert (d.wait(1000 * 60_000 // 5900), d.start()) == (False, [])
    assert (d.wait(1), d.start()) == (True, [4])


def test_cost_is_capped_at_one_period():
    d = LimitDriver(api=("rate", "10/s burst 1"))
    d.add([1, 2], use(cost=500))
    assert (d.start(), d.wait(1_000), d.start()) == ([1], True, [2])


def test_refund_does_not_exceed_the_burst_and_is_applied_once():
    d = LimitDriver(api=("rate", "60/m burst 2"))
    d.add([1], use(cost=30))
    d.start()
    d.wait(20_000)
    d.settle(1, used=[["api", 0]])
    d.add(range(2, 9), use())
    assert d.start() == [2, 3]
    d.settle(1, used=[["api", 0]])
    assert d.start() == []


def test_quota_counts_fixed_periods_and_ignores_late_corrections():
    d = LimitDriver(api=("quota", "2/d"))
    d.add(range(1, 7), use())
    assert d.start() == [1, 2]
    assert d.wait(limits.DAY_MS - d.now_ms % limits.DAY_MS - 1) is False
    assert (d.wait(1), d.start()) == (True, [3, 4])
    d.settle(1, is_unused=True)
    assert d.start() == []
    d.settle(3, is_unused=True)
    assert d.start() == [5]


@pytest.mark.parametrize(("outcome", "started"), [(Outcome.UNSTARTED, [1]), (Outcome.RELEASE, [])])
def test_only_a_task_that_never_started_is_refunded(outcome, started):
    d = LimitDriver(api=("quota", "1/d"))
    d.add([1], use())
    d.start()
    d.end(1, outcome)
    assert d.start() == started


def test_waiting_task_holds_nothing():
    d = LimitDriver(api=ONE_SLOT, db=ONE_SLOT)
    d.add([1], use("db"))
    assert d.start() == [1]
    d.add([2], use(), use("db"))
    d.add([3], use())
    assert d.start() == [3]


def test_resumed_task_needs_only_its_slots_and_a_retry_pays_again():
    d = LimitDriver(api=("quota", "1/d"), db=ONE_SLOT)
    d.add([1], use(), use("db"))
    d.start()
    d.end(1, Outcome.WAIT, [[], d.now_ms + 10, True])
    d.add([2], use("db"))
    assert (d.start(), d.wait(10), d.start()) == ([2], False, [])
    d.end(2)
    assert d.start() == [1]
    d.end(1, Outcome.FAIL, [["E", "m", ""], False, 0])
    assert (d.wait(1), d.start()) == (False, [])


def test_undeclared_limit_blocks_nothing_but_counts_its_running_tasks():
    d = LimitDriver()
    d.add([1, 2, 3], use())
    assert (d.limit()["kind"], d.start(2)) == (None, [1, 2])
    d.declare(api=("concurrency", "2"))
    assert d.start() == []


def test_worker_without_the_feature_gets_no_task_with_limits():
    d = LimitDriver()
    d.open_session(OTHER)
    d.add([1], use())
    assert not d.machine.has_ready(["default"], ["echo"])
    assert d.start(session=OTHER) == []


# ---- Scheduling ----


@each_scope
@pytest.mark.parametrize("high", [{"queue": "b"}, {"queue": "a", "type": "other"}])
def test_priority_holds_across_queues_and_workers(key, high):
    d = LimitDriver(api=("rate", "5/s"))
    d.open_session(OTHER, ("echo", " limits"), ("a",))
    d.add(range(100, 200), use(key=key), queue="a", priority=1)
    d.start()
    d.add(range(10), use(key=key), priority=200, **high)
    started = []
    while len(started) < 11:
        d.wait(10)
        started += d.start(session=OTHER) + d.start(1)  # The worker of the low priority always asks first.
    assert started[:10] == list(range(10))


@each_scope
def test_lane_without_workers_costs_one_head_start(key):
    d = LimitDriver(api=ONE_SLOT)
    d.add([1, 2], use(key=key), queue="a")
    d.start()
    d.add([3], use(key=key), queue="nobody", priority=200)
    d.wait(5_000)
    d.end(1)
    assert (d.start(), d.wait(499), d.start(), d.wait(1), d.start()) == ([], False, [], True, [2])


def test_paused_queue_gets_no_head_start():
    d = LimitDriver(api=ONE_SLOT)
    d.add([1, 2], use(), queue="a")
    d.start()
    d.add([3], use(), queue="b", priority=200)
    d.wait(5_000)
    d.end(1)
    assert d.apply(c.QueueSet(d.new_operation_id(), "b", "me", [["paused", True]])).ready
    assert d.start() == [2]


def test_queues_of_equal_priority_take_turns():
    d = LimitDriver(api=("rate", "5/s"))
    d.add(range(10), use(), queue="a")
    d.add(range(100, 110), use(), queue="b")
    started = []
    while len(started) < 8:
        started += d.start(1)
        d.wait(10)
    assert [n >= 100 for n in started] == [False, True] * 4


@each_scope
def test_task_with_two_saturated_limits_starts(key):
    d = LimitDriver(api=("rate", "2/s"), tenant=ONE_SLOT)
    d.add(range(100, 300), use("tenant", key), priority=1)
    d.add(range(300, 500), use(), priority=1, type="other")
    ends_ms = dict.fromkeys(d.start(), d.now_ms + 370)
    d.add(range(5), use(), use("tenant", key), priority=200)
    for _ in range(3_000):
        d.wait(10)
        for n in [n for n, end_ms in ends_ms.items() if end_ms <= d.now_ms]:
            d.end(n)
            del ends_ms[n]
        if d.machine.has_ready(["default"], ["echo", "other"], [" limits"]):
            ends_ms |= {n: d.now_ms + (100 if n < 5 else 370) for n in d.start()}
    assert [d.state(n) for n in range(5)] == ["completed"] * 5


def test_overdue_task_ignores_head_starts():
    d = LimitDriver(api=("rate", "5/s"))
    d.execute(c.QueueSet(d.new_operation_id(), "default", "me", [["wait_max_ms", 200]]))
    d.add([1], use(), priority=1, type="other")
    d.add(range(100, 200), use(), priority=200)
    started = []
    while len(started) < 12:
        started += d.start()
        d.wait(10)
    assert started.index(1) == 11  # It is overdue from the third start on, and gets the tenth of those.


@pytest.mark.parametrize(
    "limit", [{"rate_key": ("api", "3600/h burst 1")}, {"limits": (use(),)}, {"limits": (use(key="all"),)}]
)
def test_newcomer_takes_turns_with_a_backlog_that_the_queue_has_passed(limit):
    d = LimitDriver(api=ONE_PER_SECOND)
    d.submit(*range(100, 130), fair_key="flood", **limit)
    d.submit(*range(200, 240), fair_key="other", type="other")
    assert len(d.start()) == 41
    d.submit(1, 2, fair_key="new", **limit)
    d.submit(130, fair_key="flood", **limit)
    started = []
    for _ in range(32):
        d.wait(1_000)
        started += d.start()
    assert {1, 2} <= set(started[:4])
    assert [n for n in started if n >= 100] == list(range(101, 131))


def test_reads_per_start_do_not_depend_on_the_number_of_keys():
    def count_reads(tenants):
        d = LimitDriver(api=ONE_PER_SECOND, tenant=ONE_SLOT)
        d.wait(0)
        for tenant in range(tenants):
            d.add(range(tenant * 2, tenant * 2 + 2), use(), use("tenant", str(tenant)), fair_key=str(tenant))
        counting = CountingTxn(d.txn)
        d.machine = StateMachine(counting)
        counting.reads = 0
        for _ in range(10):
            d.end(*d.start(1))
            d.wait(1_000)
        return counting.reads

    assert count_reads(300) == count_reads(20)


# ---- Pauses ----


def test_pause_refunds_resumes_without_a_burst_and_keeps_the_position():
    d = LimitDriver(api=("rate", "60/m burst 10"))
    d.add(range(1, 20), use())
    d.start(1)
    assert d.settle(1, pause=["api", None, 5_000]) == 5_000
    d.end(1, Outcome.SNOOZE, 5_000)
    assert (d.start(), d.wait(5_000), d.start()) == ([], True, [1])
    assert d.settle(1, pause=["api", None, 5_000]) == 10_000
    assert (d.end(1, Outcome.SNOOZE, 5_000), d.end(1, Outcome.SNOOZE, 5_000)) == (0, ReportOutcome.ALREADY)
    assert (d.wait(5_000), d.start()) == (True, [2])


def test_pause_without_a_key_stops_all_keys_until_it_is_resumed():
    d = LimitDriver(api=ONE_SLOT)
    d.add([1], use(key="a"))
    d.execute(c.LimitChange("api", "pause", duration_ms=60_000))
    assert (d.start(), d.limit(key="a")["keys"][0]["is_open"]) == ([], False)
    assert d.apply(c.LimitChange("api", "resume")).ready
    assert d.start() == [1]


def test_end_of_a_pause_wakes_the_keys_while_the_shared_limit_stays_closed():
    d = LimitDriver(api=ONE_SLOT)
    d.add([1, 2], use())
    assert d.start() == [1]
    d.add([3], use(key="a"))
    d.execute(c.LimitChange("api", "pause", duration_ms=1_000))
    assert (d.start(), d.wait(1_000), d.start()) == ([], True, [3])


def test_past_pause_does_not_make_a_saturated_limit_check_every_lane(monkeypatch):
    d = LimitDriver(api=ONE_PER_SECOND)
    d.add([1, 2], use())
    for n in range(10, 30):
        d.add([n], use(), queue=f"tenant-{n}", priority=10)
    d.execute(c.LimitChange("api", "pause", duration_ms=1))
    d.wait(1)
    assert d.start() == [1]
    checked = []
    monkeypatch.setattr(Gates, "capacity", lambda _gates, lane: checked.append(lane))
    d.end(1)
    assert not checked


# ---- Steps ----


@pytest.fixture
def blocked():
    """Task 1 holds the only slot in a step, and a step of task 2 has asked for it."""
    d = LimitDriver(api=ONE_SLOT)
    d.add([1, 2])
    d.start()
    assert (d.acquire(1, 2, use()), d.acquire(1, 2, use()), d.acquire(2, 2, use())) == (GRANTED, GRANTED, WAITING)
    return d


def test_slot_of_a_step_is_freed_by_a_crash(blocked):
    blocked.execute(c.LeasesExpire([[id_of(1), blocked.fences[1]]]))
    assert (blocked.acquire(1, 3, use()), blocked.acquire(2, 2, use())) == (STALE, GRANTED)


def test_released_task_gets_its_charge_and_a_worker_together(blocked):
    d = blocked
    assert (d.end(2, Outcome.LIMITED, [[], None]), d.end(2, Outcome.LIMITED, [[], None])) == (0, ReportOutcome.ALREADY)
    assert (d.state(2), d.view(2)["attempt"], d.start()) == ("pending", 0, [])
    d.settle(1, 2)
    [grant] = d.execute(c.Claim(SESSION, d.index, [], 5))
    assert (grant[GRANT_LIMITS], d.limit()["used"]) == ([[], [["api", None, 1]]], 1)


@pytest.mark.parametrize("event", ["timer", "signal", "child"])
def test_other_wait_ends_the_wait_for_a_limit(blocked, event):
    d = blocked
    d.add([3], type="other")
    d.start()
    d.end(2, Outcome.LIMITED, [[], [[[id_of(3), True]], d.now_ms + 10, True, [], ["note"]]])
    assert d.start() == []
    if event == "timer":
        d.wait(10)
    elif event == "signal":
        d.execute(c.Signal(d.new_operation_id(), id_of(2), "note", "", b""))
    else:
        d.end(3)
    assert (d.start(), d.limit()["used"], d.limit()["waiting"]) == ([2], 1, 0)


def test_step_cannot_use_the_slot_limit_of_its_task():
    d = LimitDriver(api=ONE_SLOT)
    d.add([1], use())
    d.start()
    assert isinstance(d.acquire(1, 2, use()), InvalidRequest)


def test_session_has_a_bounded_number_of_charges(monkeypatch):
    monkeypatch.setattr(limits, "SESSION_CHARGES_MAX", 2)
    d = LimitDriver()
    d.add([1])
    d.start()
    assert [d.acquire(1, number, use()) for number in (2, 3, 4)] == [GRANTED, GRANTED, WAITING]
    d.settle(1, 2)
    assert d.acquire(1, 4, use()) == GRANTED


# ---- Declarations ----


def test_newest_declaration_applies_until_its_workers_stop_and_an_override_wins():
    d = LimitDriver(api=ONE_SLOT)
    d.open_session(OTHER)
    d.declare(OTHER, api=("concurrency", "2"))
    d.declare(api=ONE_SLOT)
    assert (d.limit()["value"], d.limit()["workers"]) == ("2", 2)
    d.execute(c.LimitChange("api", "set", None, "concurrency", "7"))
    d.execute(c.SessionClose(OTHER))
    assert (d.limit()["value"], d.limit()["source"]) == ("7", "override")
    d.execute(c.LimitChange("api", "unset"))
    d.execute(c.SessionClose(SESSION))
    assert d.limit()["value"] == "1"
    d.execute(c.LimitChange("api", "unset"))
    assert d.limit() is None


def test_changed_rate_keeps_its_debt():
    d = LimitDriver(api=ONE_PER_SECOND)
    d.add([1, 2], use(cost=100))
    d.start()
    d.declare(api=("rate", "600/m burst 1"))
    assert (d.wait(9_999), d.start(), d.wait(1), d.start()) == (False, [], True, [2])


@pytest.mark.parametrize("changer", ["worker", "operator", "operator, for the key"])
@each_scope
def test_lowered_rate_does_not_revive_paid_debt(key, changer):
    d = LimitDriver(api=("rate", "100/s burst 1"))
    d.add([1], use(key=key, cost=100))
    d.start()
    d.wait(980)
    if changer == "worker":
        d.declare(api=("rate", "1/h burst 1"))
    else:
        d.execute(c.LimitChange("api", "set", None if changer == "operator" else key, "rate", "1/h burst 1"))
    d.add([2], use(key=key))
    assert (d.wait(2 * limits.HOUR_MS - 1), d.start(), d.wait(1), d.start()) == (False, [], True, [2])


def test_key_pays_at_each_rate_that_applied_since_its_last_use():
    d = LimitDriver(api=("rate", "100/s"))
    d.add([1], use(key="tenant", cost=100))
    d.start()
    for elapsed_ms, rate in ((500, "10/s"), (1_000, "1/h"), (1_000, "1000/s")):
        d.now_ms += elapsed_ms  # No timer fires, so the changes do not reach the key.
        d.execute(c.LimitChange("api", "set", None, "rate", rate))
    assert d.limit(key="tenant")["keys"][0]["used"] == 100 - 45 - 9  # Each rate keeps a tenth for its burst.


@each_scope
def test_deleted_limit_leaves_no_debt_to_a_new_one(key):
    d = LimitDriver(api=("rate", "100/s burst 1"))
    d.add([1, 2], use(key=key, cost=100))
    d.start()
    d.declare()
    d.execute(c.LimitChange("api", "unset"))
    d.wait(limits.HOUR_MS)
    d.declare(api=("rate", "1/h burst 1"))
    assert (d.limit(key=key)["waiting"], d.start()) == (1, [2])


def test_changed_value_reaches_all_keys_in_slices(monkeypatch):
    monkeypatch.setattr(limits, "KEY_LIMIT_SLICE_TASKS", 3)
    d = LimitDriver(api=ONE_SLOT)
    for n in range(10):
        d.add([n, n + 100, n + 200], use(key=str(n)))
    assert len(d.start()) == 10
    d.execute(c.LimitChange("api", "set", "0", "concurrency", "1"))
    d.declare(api=("concurrency", "2"))
    assert (d.wait(0), d.start()) == (True, list(range(101, 110)))
    assert [(key["key"], key["waiting"], key["source"]) for key in d.limit()["keys"][:2]] == [
        ("0", 2, "override"),
        ("1", 1, "code"),
    ]


def test_rejected_changes_write_nothing():
    d = LimitDriver(api=ONE_SLOT)
    digest = d.digest()
    assert isinstance(d.declare(new=ONE_SLOT, api=ONE_PER_SECOND), Conflict)
    assert isinstance(d.declare(new=("quota", "1/d burst 2")), InvalidRequest)
    assert isinstance(d.execute(c.LimitChange("typo", "pause", duration_ms=1)), NotFound)
    assert isinstance(d.execute(c.LimitChange("api", "set")), InvalidRequest)
    assert d.digest() == digest


def test_too_many_lanes_reject_new_submissions_but_not_accepted_tasks(monkeypatch):
    monkeypatch.setattr(limits, "GATED_LANES_MAX", 1)
    d = LimitDriver()
    d.submit(4, limits=(use("later"),), delay_ms=1_000)
    d.add([1], use())
    assert d.submit(2, limits=(use(key=None, cost=5),)) == [0]
    assert d.submit(3, limits=(use("db"),)) != [0]
    d.wait(1_000)
    assert d.start() == [1, 2, 4]


def test_one_claim_keeps_the_order_of_limited_and_ordinary_tasks():
    d = LimitDriver(api=ONE_SLOT)
    d.add([1, 2], use(key="a"))
    d.submit(*range(3, 60))
    d.add([60, 61], use(key="b"))
    d.submit(*range(62, 200))
    assert d.start(150) == [n for n in range(1, 153) if n not in (2, 61)]


# ---- Header cache ----
# Tasks whose named limits have the same encoding stay independent.


def test_changing_decoded_limits_affects_no_other_task() -> None:
    original = NamedLimits(own=(LimitUse("api"),), paid=["api"])
    changed = NamedLimits.unpack(original.pack())
    changed.paid += ["budget"]
    changed.lane = 7
    assert NamedLimits.unpack(original.pack()) == original
    assert NamedLimits.unpack(changed.pack()) == changed
