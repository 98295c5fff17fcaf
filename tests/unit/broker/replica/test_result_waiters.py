"""Tests for waiting on tasks and log indexes."""

import pytest

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.rig import BrokerRig, complete, fail, task, task_id
from tq import limits
from tq.broker.core.deadlines import Deadlines
from tq.broker.replica.result_waiters import WaitRegistry
from tq.errors import Backpressure, InvalidRequest
from tq.model.enums import EventKind
from tq.protocol import messages as m
from tq.sim.clock import VirtualClock
from tq.statemachine.event_batch import EventBatch

A, B = b"A" * 16, b"B" * 16


class Rig:
    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.deadlines = Deadlines(self.clock)
        self.waits = WaitRegistry(self.deadlines)
        self.called: list[tuple[str, bool]] = []

    def call(self, name: str):
        return lambda happened: self.called.append((name, happened))

    def event(self, index: int, kind: EventKind, id: bytes) -> None:
        events = EventBatch()
        events.add(kind, id, 0, 0, 0)
        self.waits.on_applied(index, events)


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_repeated_waits_leak_nothing(rig):
    for _ in range(1_000):
        rig.waits.wait_for_index(1 << 60, 10, rig.call("late"))()
    assert len(rig.waits) == 0
    assert len(rig.waits._indexes) < 100


def test_unrelated_waits_add_no_cost_to_an_entry(rig):
    """After a node was unavailable, many clients wait for indexes that it has not applied yet."""
    costs = []
    for count in (10, 1_000):
        for number in range(count):
            rig.waits.wait_for_index(10_000 + number, 1_000, rig.call("later"))
            rig.waits.wait_for_task(b"%016d" % number, 1_000, rig.call("other"))
        costs.append(count_bytecodes(lambda: rig.event(5, EventKind.COMPLETED, A)))
    assert costs[1] < costs[0] * 1.05
    assert not rig.called


ENDS = {
    EventKind.COMPLETED,
    EventKind.CANCELLED,
    EventKind.EXPIRED,
    EventKind.SKIPPED,
    EventKind.DEAD,
    EventKind.PURGED,
    EventKind.GROUP_ENDED,
    EventKind.GROUP_PURGED,
}


@pytest.mark.parametrize("kind", list(EventKind), ids=lambda kind: kind.name.lower())
def test_only_final_events_end_a_task_wait(rig, kind):
    rig.waits.wait_for_task(A, 1_000, rig.call("a"))
    rig.waits.wait_for_task(B, 1_000, rig.call("b"))
    rig.event(5, kind, A)
    assert rig.called == ([("a", True)] if kind in ENDS else [])
    assert len(rig.waits) == (1 if kind in ENDS else 2)


def test_waiters_are_called_in_order(rig):
    for name in "xyz":
        rig.waits.wait_for_task(A, 1_000, rig.call(name))
    rig.event(5, EventKind.COMPLETED, A)
    rig.event(6, EventKind.PURGED, A)
    assert rig.called == [("x", True), ("y", True), ("z", True)]
    rig.clock.advance_ms(2_000)
    rig.deadlines.run_due()
    assert len(rig.called) == 3


def test_wait_times_out(rig):
    rig.waits.wait_for_task(A, 1_000, rig.call("a"))
    rig.waits.wait_for_index(9, 500, rig.call("index"))
    rig.clock.advance_ms(500)
    rig.deadlines.run_due()
    assert rig.called == [("index", False)]
    rig.clock.advance_ms(500)
    rig.deadlines.run_due()
    assert rig.called == [("index", False), ("a", False)]
    assert len(rig.waits) == 0
    rig.event(9, EventKind.COMPLETED, A)
    assert len(rig.called) == 2


def test_index_wait_ends_when_applied(rig):
    rig.waits.wait_for_index(7, 1_000, rig.call("seven"))
    rig.waits.wait_for_index(5, 1_000, rig.call("five"))
    rig.waits.wait_for_index(9, 1_000, rig.call("nine"))
    rig.waits.on_index_applied(4)
    assert rig.called == []
    rig.waits.on_index_applied(8)
    assert rig.called == [("five", True), ("seven", True)]
    assert len(rig.waits) == 1


def test_cancelled_wait_is_not_called(rig):
    forget_end = rig.waits.wait_for_task(A, 1_000, rig.call("a"))
    forget_index = rig.waits.wait_for_index(5, 1_000, rig.call("i"))
    forget_end()
    forget_index()
    forget_end()
    assert len(rig.waits) == 0
    rig.event(5, EventKind.COMPLETED, A)
    rig.clock.advance_ms(2_000)
    rig.deadlines.run_due()
    assert rig.called == []


def test_callback_can_cancel_another_wait(rig):
    forgets = []
    rig.waits.wait_for_task(A, 1_000, lambda _: [forget() for forget in forgets])
    forgets.append(rig.waits.wait_for_task(A, 1_000, rig.call("second")))
    forgets.append(rig.waits.wait_for_index(5, 1_000, rig.call("index")))
    rig.event(5, EventKind.COMPLETED, A)
    assert rig.called == []
    assert len(rig.waits) == 0


def test_number_of_waits_is_limited(rig, monkeypatch):
    monkeypatch.setattr(limits, "WAITS_MAX", 2)
    forget = rig.waits.wait_for_task(A, 1_000, rig.call("a"))
    rig.waits.wait_for_index(5, 1_000, rig.call("i"))
    with pytest.raises(Backpressure) as refused:
        rig.waits.wait_for_task(B, 1_000, rig.call("b"))
    assert refused.value.retry_after
    forget()
    rig.waits.wait_for_task(B, 1_000, rig.call("b"))


def test_clear_ends_all_waits(rig):
    rig.waits.wait_for_task(A, 1_000, rig.call("a"))
    rig.waits.wait_for_index(5, 1_000, rig.call("i"))
    rig.waits.clear()
    assert sorted(rig.called) == [("a", False), ("i", False)]
    assert len(rig.waits) == 0


# ---- with a real broker -------------------------------------------------------------------------------


@pytest.fixture
def broker_rig() -> BrokerRig:
    return BrokerRig()


def test_wait_responds_when_the_task_finishes(broker_rig):
    peer = broker_rig.connect()
    worker = broker_rig.connect()
    session = worker.register()
    peer.submit(task(1))
    rid = peer.ask(m.WaitTask, task_id(1), 10_000)
    (grant,) = worker.claim(session, 1)
    assert not peer.has_reply(rid)
    worker.report(session, complete(grant, b"result"))
    reply = peer.reply(rid)
    assert reply.ended
    assert reply.task["result"] == b"result"
    assert len(broker_rig.broker.replica.waits) == 0


def test_failed_attempt_does_not_end_a_wait(broker_rig):
    peer = broker_rig.connect()
    session = peer.register()
    peer.submit(task(1))
    rid = peer.ask(m.WaitTask, task_id(1), 10_000)
    (grant,) = peer.claim(session, 1)
    peer.report(session, fail(grant))
    assert not peer.has_reply(rid)


def test_timed_out_wait_returns_the_state(broker_rig):
    peer = broker_rig.connect()
    peer.submit(task(1))
    rid = peer.ask(m.WaitTask, task_id(1), 1_000)
    broker_rig.advance_ms(950)
    assert not peer.has_reply(rid)
    broker_rig.advance_ms(100)
    reply = peer.reply(rid)
    assert (reply.ended, reply.task["state"]) == (False, "pending")


def test_waits_end_with_their_connection(broker_rig):
    peer = broker_rig.connect()
    other = broker_rig.connect()
    other.submit(task(1))
    peer.ask(m.WaitTask, task_id(1), 30_000)
    peer.ask(m.WaitTask, task_id(1), 30_000, 2, 10_000)
    peer.ask(m.GetTask, task_id(1), 7, 10_000)
    broker_rig.settle()
    assert len(broker_rig.broker.replica.waits) == 3
    peer.vanish()
    broker_rig.settle()
    assert len(broker_rig.broker.replica.waits) == 0
    other.call(m.CancelTask, [task_id(1)], 0)


def test_wait_limits(broker_rig, monkeypatch):
    peer = broker_rig.connect()
    peer.submit(task(1))
    with pytest.raises(InvalidRequest):
        peer.call(m.WaitTask, task_id(1), limits.WAIT_MS_MAX + 1)
    monkeypatch.setattr(limits, "WAITS_MAX", 1)
    peer.ask(m.WaitTask, task_id(1), 1_000)
    with pytest.raises(Backpressure):
        peer.call(m.WaitTask, task_id(1), 1_000)
    with pytest.raises(Backpressure):
        peer.call(m.GetTask, task_id(1), 7, 1_000_000)
    with pytest.raises(Backpressure):
        peer.call(m.WaitTask, task_id(1), 0, 2, 1_000_000)


def test_stop_responds_to_all_waits(broker_rig):
    peer = broker_rig.connect()
    peer.submit(task(1))
    waits = peer.ask(m.WaitTask, task_id(1), 30_000)
    late = peer.ask(m.GetTask, task_id(1), 7, 1_000_000)
    broker_rig.stop()
    assert peer.answers[waits].ended is False
    assert isinstance(peer.answers[late], m.ErrorReply)


def test_snapshot_ends_task_waits(rig):
    """The node did not see the skipped entries, so each waiter must check its task again."""
    rig.waits.wait_for_task(A, 1_000, rig.call("a"))
    rig.waits.wait_for_index(40, 1_000, rig.call("index 40"))
    rig.waits.wait_for_index(41, 1_000, rig.call("index 41"))
    rig.waits.on_state_replaced(40)
    assert rig.called == [("a", True), ("index 40", True)]
    assert len(rig.waits) == 1
