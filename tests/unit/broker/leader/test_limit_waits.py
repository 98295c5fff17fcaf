"""Tests that claims and steps wait at the leader for named limits, in order and without writing log entries."""

import pytest

from tests.unit.broker.leader.parked_claims import fed, parked_workers
from tests.unit.broker.rig import BrokerRig, id_of, task
from tq.model.named_limits import AcquireOutcome, LimitUse, Settlement
from tq.model.positions import GRANT_FENCE
from tq.protocol import messages as m

GRANTED, WAITING, STALE = AcquireOutcome
API = (LimitUse("api"),)


class Steps:
    """A worker that runs one task for each priority, and whose steps need the limit ``api``."""

    def __init__(self, kind, value, *priorities):
        self.rig = BrokerRig()
        self.peer = peer = self.rig.connect()
        peer.call(m.ChangeLimit, "api", "set", None, kind, value)
        self.session, self.leases = peer.register(), []
        for n, priority in enumerate(priorities, 1):
            peer.submit(task(n, priority=priority))
            (grant,) = peer.claim(self.session, n)
            self.leases.append((id_of(grant), grant[GRANT_FENCE]))

    def ask(self, n, number=2, wait_ms=2_500, *, is_idle=False):
        return self.peer.ask(m.AcquireLimits, self.session, *self.leases[n], number, [list(API[0])], wait_ms, is_idle)

    def settle(self, n, number=2):
        self.peer.ask(m.SettleLimits, self.session, [Settlement(*self.leases[n], number).to_wire()])

    def outcomes(self, *rids):
        return [self.peer.reply(rid).outcome if self.peer.has_reply(rid) else None for rid in rids]


def test_parked_steps_get_a_slot_by_priority_and_before_newer_requests():
    steps = Steps("concurrency", "1", 1, 1, 2)
    assert steps.outcomes(steps.ask(0)) == [GRANTED]
    low, high = steps.ask(1), steps.ask(2)
    assert steps.outcomes(low, high) == [None, None]
    steps.settle(0)
    following = steps.ask(0, 3)
    assert steps.outcomes(low, high, following) == [None, GRANTED, None]


def test_parked_step_starts_when_its_rate_opens_and_writes_nothing_before():
    steps = Steps("rate", "1/s burst 1", 1)
    first, second = steps.ask(0), steps.ask(0, 3)
    assert steps.outcomes(first, second) == [GRANTED, None]
    index = steps.rig.broker.replica.applied_index
    steps.rig.advance_ms(900)
    assert (steps.outcomes(second), steps.rig.broker.replica.applied_index) == ([None], index)
    steps.rig.advance_ms(200)
    assert steps.outcomes(second) == [GRANTED]


@pytest.mark.parametrize("reason", ["too late", "outranked"])
def test_idle_step_does_not_wait_in_vain(reason):
    steps = Steps("rate", "1/m" if reason == "too late" else "1/s", 1)
    assert steps.outcomes(steps.ask(0)) == [GRANTED]
    if reason == "outranked":
        steps.peer.submit(task(9, priority=2, limits=API))
    reply = steps.peer.reply(steps.ask(0, 3, is_idle=True))
    assert (reply.outcome, reply.delay_ms) == (WAITING, 60_000 if reason == "too late" else 1_022)


@pytest.mark.parametrize("end", ["timeout", "withdrawal", "new leader"])
def test_ended_wait_is_never_granted(end):
    steps = Steps("concurrency", "1", 1, 1)
    holder, waiter = steps.ask(0), steps.ask(1, wait_ms=500)
    assert steps.outcomes(holder, waiter) == [GRANTED, None]
    if end == "timeout":
        steps.rig.advance_ms(600)
    elif end == "withdrawal":
        steps.settle(1)
    else:
        steps.rig.broker.leadership.limit_waits.clear()
    assert steps.outcomes(waiter) == [WAITING]
    steps.settle(0)
    steps.rig.settle()
    assert steps.peer.call(m.Limits).limits[0]["used"] == 0


def test_claims_for_the_best_lane_are_woken_first():
    rig = BrokerRig()
    peer = rig.connect()
    peer.call(m.ChangeLimit, "api", "set", None, "rate", "1/s burst 1")  # This rate has no head starts.
    peer.call(m.ChangeLimit, "api", "pause", duration_ms=1_000)
    types = ("work", " limits")
    members = [
        *parked_workers(rig, 1, types=types, queues=("low",)),
        *parked_workers(rig, 1, types=types, queues=("high",), first=102),
    ]
    peer.submit(task(1, queue="low", priority=1, limits=API), task(2, queue="high", priority=2, limits=API))
    rig.advance_ms(900)
    assert fed(members) == []
    rig.advance_ms(200)
    assert fed(members) == [1]
    rig.advance_ms(1_000)
    assert fed(members) == [0, 1]
