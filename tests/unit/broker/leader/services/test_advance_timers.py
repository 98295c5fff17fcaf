"""Tests for the leader's timer service."""

import math
from typing import Any

import pytest

from tests.unit.broker.rig import BrokerRig, cancelled, fail, task, task_id
from tq import limits
from tq.broker.core.periodic import TICK_MS
from tq.broker.leader.services.advance_timers import TIMER_KINDS, TimerService
from tq.errors import Backpressure, BrokerUnavailable
from tq.model.task_spec import Retry
from tq.protocol import messages as m
from tq.sim.random import SeededRandom
from tq.statemachine.commands import Timer


class Rig:
    def __init__(self) -> None:
        self.due: dict[Timer, int] = {}
        self.now_ms = 1_000
        self.proposed: list[tuple[Any, Any]] = []
        self.refuse = False
        self.applied_index = 1
        self.store_reads = 0
        self.service = TimerService(
            self._next_due_ms, lambda: self.now_ms, SeededRandom(1), self._propose, lambda: self.applied_index
        )

    def _next_due_ms(self, kind: Timer) -> int | None:
        self.store_reads += 1
        return self.due.get(kind)

    def _propose(self, command, operations, size, done):
        if self.refuse:
            raise Backpressure("full")
        self.proposed.append((command, done))

    def kinds(self) -> list[int]:
        return [command.kind for command, _ in self.proposed]


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_only_due_timers_are_proposed(rig):
    rig.due = {Timer.DUE: 1_000, Timer.DEADLINE: 1_001}
    rig.service.run_once()
    assert rig.kinds() == [Timer.DUE]
    assert rig.proposed[0][0].limit == limits.ADVANCE_SLICE_TASKS


def test_store_is_checked_only_after_an_entry_or_when_due(rig):
    rig.due = {Timer.DUE: 1_500, Timer.DEADLINE: 2_000}
    assert rig.service.wait_ms() == 0
    rig.service.run_once()
    assert (rig.store_reads, rig.service.wait_ms()) == (len(TIMER_KINDS), 500)
    rig.now_ms = 1_499
    rig.service.run_once()
    assert (rig.store_reads, rig.service.wait_ms()) == (len(TIMER_KINDS), 1)
    rig.due[Timer.EXPIRES] = 1_400
    rig.applied_index += 1
    assert rig.service.wait_ms() == 0
    rig.service.run_once()
    assert rig.kinds() == [Timer.EXPIRES]
    rig.proposed[0][1](BrokerUnavailable("lost"), 0)
    del rig.due[Timer.EXPIRES]
    rig.now_ms = 1_500
    rig.service.run_once()
    assert rig.kinds() == [Timer.EXPIRES, Timer.DUE]


def test_service_without_timers_waits_for_an_entry(rig):
    rig.service.run_once()
    assert rig.service.wait_ms() == math.inf


def test_one_command_per_kind_is_in_flight(rig):
    rig.due[Timer.DUE] = 0
    rig.service.run_once()
    rig.service.run_once()
    assert len(rig.proposed) == 1
    rig.proposed[0][1](1, 10)
    rig.service.run_once()
    assert len(rig.proposed) == 2


def test_full_slice_is_followed_immediately(rig):
    rig.due[Timer.EXPIRES] = 0
    rig.service.run_once()
    rig.proposed[0][1](limits.ADVANCE_SLICE_TASKS, 10)
    assert len(rig.proposed) == 2
    rig.proposed[1][1](limits.ADVANCE_SLICE_TASKS - 1, 11)
    assert len(rig.proposed) == 2


def test_lost_command_is_proposed_again(rig):
    rig.due[Timer.DUE] = 0
    rig.service.run_once()
    rig.proposed[0][1](BrokerUnavailable("lost"), 0)
    rig.service.run_once()
    assert len(rig.proposed) == 2


def test_backpressure_is_tolerated(rig):
    rig.due[Timer.DUE] = 0
    rig.refuse = True
    rig.service.run_once()
    rig.refuse = False
    rig.service.run_once()
    assert rig.kinds() == [Timer.DUE]


def test_random_seeds_differ(rig):
    rig.due[Timer.TIMEOUT] = 0
    for _ in range(3):
        rig.service.run_once()
        rig.proposed[-1][1](1, 10)
    assert len({command.draw for command, _ in rig.proposed}) == 3


# ---- each kind of timer, with a real broker -----------------------------------------------------------


@pytest.fixture
def broker_rig() -> BrokerRig:
    return BrokerRig()


def test_delay_ends_on_time_and_wakes_a_claim(broker_rig):
    peer = broker_rig.connect()
    session = peer.register()
    peer.submit(task(1, delay_ms=1_500))
    rid = peer.send_claim(session, 1, 1, 10_000)
    broker_rig.advance_ms(1_450)
    assert not peer.has_reply(rid)
    assert peer.state(task_id(1)) == "scheduled"
    broker_rig.advance_ms(50 + 2 * TICK_MS)
    assert len(peer.reply(rid).grants) == 1


def test_pending_task_expires(broker_rig):
    peer = broker_rig.connect()
    peer.submit(task(1, expires_in_ms=1_000))
    broker_rig.advance_ms(950)
    assert peer.state(task_id(1)) == "pending"
    broker_rig.advance_ms(200)
    assert peer.state(task_id(1)) == "expired"


def test_deadline_of_a_running_task(broker_rig):
    peer = broker_rig.connect()
    session = peer.register()
    peer.submit(task(1, deadline_ms=1_000))
    (grant,) = peer.claim(session, 1)
    assert grant[6] is not None
    broker_rig.advance_ms(1_200)
    actual = peer.get(task_id(1))
    assert (actual["state"], actual["reason"]) == ("dead", "deadline")


def test_timeout_and_backoff(broker_rig):
    peer = broker_rig.connect()
    session = peer.register()
    peer.submit(task(1, timeout_ms=500, retry=Retry(2, 1_000, 2_000, 3_600_000, 0)))
    (grant,) = peer.claim(session, 1)
    assert grant[5] == 500
    broker_rig.advance_ms(700)
    assert peer.state(task_id(1)) == "scheduled"
    assert peer.report(session, fail(grant))[0][0] == 2, "stale"
    broker_rig.advance_ms(1_100)
    assert peer.state(task_id(1)) == "pending"


def test_cancellation_grace_period(broker_rig):
    peer = broker_rig.connect()
    session = peer.register()
    peer.submit(task(1))
    (grant,) = peer.claim(session, 1)
    (item,) = peer.call(m.CancelTask, [task_id(1)], 800).items
    assert item == [3, None]
    broker_rig.advance_ms(700)
    assert peer.get(task_id(1))["cancelling"] is True
    broker_rig.advance_ms(300)
    assert peer.state(task_id(1)) == "cancelled"
    assert peer.report(session, cancelled(grant))[0] in (1, [2, 5])


def test_many_due_timers_are_processed_in_slices(broker_rig):
    peer = broker_rig.connect()
    for start in (0, 1_000):
        peer.submit(*[task(number, delay_ms=1_000) for number in range(start, start + 1_000)])
    broker_rig.advance_ms(1_000 + 3 * TICK_MS)
    (queue,) = peer.call(m.Queues).queues
    assert queue["scheduled"] == 0
    assert sum(queue["pending"].values()) == 2_000


def test_paused_cluster_catches_up(broker_rig):
    peer = broker_rig.connect()
    peer.submit(task(1, delay_ms=3_600_000), task(2, expires_in_ms=3_600_000))
    broker_rig.crash()
    broker_rig.clock.advance_ms(7_200_000)
    broker_rig.start()
    broker_rig.advance_ms(200)
    peer = broker_rig.connect()
    assert peer.state(task_id(1)) == "pending"
    assert peer.state(task_id(2)) == "expired"


def test_clock_set_back_fires_nothing_early_or_twice(broker_rig):
    peer = broker_rig.connect()
    peer.submit(task(1, delay_ms=2_000))
    broker_rig.clock.jump_wall_ms(-3_600_000)
    broker_rig.advance_ms(1_900)
    assert peer.state(task_id(1)) == "scheduled"
    broker_rig.advance_ms(2_300)  # Log time runs at half speed.
    assert peer.state(task_id(1)) == "pending"
    broker_rig.advance_ms(1_000)
    assert peer.get(task_id(1))["history"] == []


def test_results_and_finished_tasks_are_removed_after_retention(broker_rig):
    peer = broker_rig.connect()
    session = peer.register()
    peer.submit(task(1, result_ttl_ms=1_000))
    (grant,) = peer.claim(session, 1)
    peer.call(m.TaskResult, session, [[task_id(1), grant[3], 0, ["text/plain", b"r"]]])
    assert peer.get(task_id(1))["result"] == b"r"
    broker_rig.advance_ms(1_200)
    assert peer.get(task_id(1))["result"] is None
