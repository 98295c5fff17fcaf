"""Tests for the expiry of leases and sessions."""

from typing import Any

import pytest

from tests.unit.broker.rig import LEASES, SESSION, BrokerRig, complete, lease, task, task_id
from tests.unit.statemachine.declarations import hook
from tests.unit.statemachine.driver import Driver, id_of
from tq.broker.leader.leases import REPROPOSE_MS, LeaseTable
from tq.broker.leader.services.expire_leases import LEASES_PER_COMMAND, LeaseExpiryService
from tq.errors import Backpressure, SessionLost
from tq.model.enums import Outcome
from tq.protocol import messages as m
from tq.sim.clock import VirtualClock
from tq.statemachine.commands import HooksDeclare, LeasesExpire, Report, SessionClose, SessionOpen, SessionsEnd

A, B = b"A" * 16, b"B" * 16


class Rig:
    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.leases = LeaseTable(self.clock, 1_000, 1_000)
        self.proposed: list[tuple[Any, int]] = []
        self.refuse = False
        self.service = LeaseExpiryService(self.leases, self._propose)

    def _propose(self, command, operations, size, done):
        if self.refuse:
            raise Backpressure("full")
        self.proposed.append((command, operations))

    def advance_ms(self, by_ms: int) -> None:
        for _ in range(by_ms // 50):
            self.clock.advance_ms(50)
            self.leases._advance_time()


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_only_expired_leases_are_proposed(rig):
    rig.leases.open_session(A, "a", [], [])
    rig.leases.add_leases(A, 1, [b"1" * 16])
    rig.service.run_once()
    assert rig.proposed == []
    rig.leases.add_leases(B, 2, [b"2" * 16])
    rig.advance_ms(1_000)
    rig.service.run_once()
    assert rig.proposed == [(SessionsEnd([A]), 1), (LeasesExpire([[b"2" * 16, 2]]), 1)]
    rig.service.run_once()
    assert len(rig.proposed) == 2


def test_leases_of_a_draining_worker_are_released(rig):
    """Other leases that expire at the same time still count as crashes."""
    for session in (A, B):
        rig.leases.open_session(session, "a", [], [])
        rig.leases.add_leases(session, session[0], [session])
    rig.leases.sessions[A].stats = {"draining": 1}
    rig.advance_ms(900)
    for session in (A, B):
        rig.leases.touch(session)
    rig.advance_ms(100)
    rig.service.run_once()
    assert rig.proposed == [(LeasesExpire([[B, B[0]]]), 1), (Report(A, [[A, A[0], int(Outcome.RELEASE), None]], 0), 1)]
    rig.proposed.clear()
    rig.advance_ms(900)
    rig.service.run_once()
    assert rig.proposed == [(SessionsEnd([B]), 1), (SessionClose(A), 1)]


def test_slices_are_limited(rig):
    rig.leases.add_leases(A, 0, [b"1" * 16] * (LEASES_PER_COMMAND + 10))
    rig.advance_ms(1_000)
    rig.service.run_once()
    rig.service.run_once()
    assert [operations for _, operations in rig.proposed] == [LEASES_PER_COMMAND, 10]
    assert [len(command.items) for command, _ in rig.proposed] == [LEASES_PER_COMMAND, 10]


def test_backpressure_is_tolerated_and_retried(rig):
    rig.leases.add_leases(A, 1, [b"1" * 16])
    rig.advance_ms(1_000)
    rig.refuse = True
    rig.service.run_once()
    rig.refuse = False
    rig.service.run_once()
    assert rig.proposed == [(LeasesExpire([[b"1" * 16, 1]]), 1)]
    rig.advance_ms(REPROPOSE_MS)
    rig.service.run_once()
    assert len(rig.proposed) == 2, "the entry was lost"


# ---- with a real broker -------------------------------------------------------------------------------


def granted(broker_rig: BrokerRig):
    peer = broker_rig.connect()
    session = peer.register()
    peer.submit(task(1))
    (grant,) = peer.claim(session, 1)
    return peer, session, grant


def test_unrenewed_lease_ends_as_a_crash():
    broker_rig = BrokerRig()
    peer, session, grant = granted(broker_rig)
    broker_rig.advance_ms(2_000)
    peer.heartbeat(session)  # The session is alive but does not list the task.
    broker_rig.advance_ms(900)
    assert peer.state(task_id(1)) == "running"
    broker_rig.advance_ms(300)
    actual = peer.get(task_id(1))
    assert (actual["state"], actual["attempt"], actual["crashes"]) == ("pending", 0, 1)
    assert peer.heartbeat(session, lease(grant)).lost == [lease(grant)]
    assert peer.report(session, complete(grant)) == [[2, 2]], "stale; the state is pending"
    assert broker_rig.broker.statistics.counters.leases_expired == 1


def test_heartbeats_keep_a_lease_indefinitely():
    broker_rig = BrokerRig()
    peer, session, grant = granted(broker_rig)
    for _ in range(20):
        broker_rig.advance_ms(1_000)
        assert peer.heartbeat(session, lease(grant)) == m.HeartbeatReply(peer.rid, [], [], False)
    assert peer.report(session, complete(grant)) == [0]


@pytest.mark.parametrize("is_alive", [False, True])
def test_staggered_leases_are_lost_together_only_if_their_worker_is_silent(is_alive):
    broker_rig = BrokerRig()
    peer = broker_rig.connect()
    peer.submit(task(1), task(2))
    for seq in (1, 3, 5):
        session = peer.register()
        peer.claim(session, seq)
        broker_rig.advance_ms(1_000)
        peer.claim(session, seq + 1)
        for _ in range(7):  # This is longer than a lease, but shorter than a session.
            broker_rig.advance_ms(500)
            if is_alive:
                peer.heartbeat(session)
    assert {peer.state(task_id(n)) for n in (1, 2)} == {"dead" if is_alive else "scheduled"}


def test_three_crashes_make_a_task_poison():
    broker_rig = BrokerRig()
    peer = broker_rig.connect()
    session = peer.register()
    peer.submit(task(1))
    for seq in range(1, 4):
        (grant,) = peer.claim(session, seq)
        assert (grant[1], grant[2]) == (1, seq - 1)
        for _ in range(4):
            broker_rig.advance_ms(1_000)
            peer.heartbeat(session)
    actual = peer.get(task_id(1))
    assert (actual["state"], actual["reason"], actual["crashes"]) == ("dead", "poison", 3)


def test_silent_session_expires_and_its_tasks_crash():
    broker_rig = BrokerRig()
    peer, session, grant = granted(broker_rig)
    for _ in range(5):  # Renew the lease directly, without keeping the session alive.
        broker_rig.advance_ms(1_000)
        broker_rig.broker.leadership.leases.heartbeat(session, [lease(grant)])
    actual = peer.get(task_id(1))
    assert (actual["state"], actual["crashes"]) == ("pending", 1)
    with pytest.raises(SessionLost):
        peer.heartbeat(session)
    with pytest.raises(SessionLost):
        peer.claim(session, 2)
    assert peer.call(m.Workers).workers == []


@pytest.mark.parametrize("restarts", [False, True])
def test_worker_killed_while_draining_causes_no_crashes(restarts):
    broker_rig = BrokerRig()
    peer = broker_rig.connect()
    session = peer.register()
    peer.submit(task(1), task(2))
    grants = peer.claim(session, 1, n=2)
    held = [lease(grant) for grant in grants]
    if restarts:
        broker_rig.restart()
        peer = broker_rig.connect()
    assert not peer.call(m.Heartbeat, session, held, {"draining": 1}).drain
    assert peer.call(m.Workers).workers[0]["draining"]
    broker_rig.advance_ms(LEASES.session_ms + 100)
    for number in (1, 2):
        actual = peer.get(task_id(number))
        assert (actual["state"], actual["attempt"], actual["crashes"]) == ("pending", 0, 0)
    assert peer.call(m.Workers).workers == []


def test_heartbeat_after_a_proposed_expiry_reports_the_lease_as_lost():
    """The expiry is in flight, so another worker may get the task at any moment."""
    broker_rig = BrokerRig(has_late_sync=True)
    peer = broker_rig.connect()
    ask = [peer.ask(m.RegisterWorker, SESSION, "w", ["work"], ["default"]), peer.ask(m.SubmitTask, [task(1)])]
    for _ in range(4):
        broker_rig.settle()
        broker_rig.finish_sync()
    claimed = peer.send_claim(SESSION, 1)
    for _ in range(4):
        broker_rig.settle()
        broker_rig.finish_sync()
    assert all(map(peer.has_reply, ask))
    (grant,) = peer.reply(claimed).grants
    broker_rig.advance_ms(2_000)
    peer.heartbeat(SESSION)
    broker_rig.advance_ms(1_100)
    assert peer.state(task_id(1)) == "running"
    assert peer.heartbeat(SESSION, lease(grant)).lost == [lease(grant)]
    broker_rig.finish_sync()
    assert peer.state(task_id(1)) == "pending"


def test_simultaneously_lost_workers_expire_together():
    broker_rig = BrokerRig()
    peer = broker_rig.connect()
    peer.submit(*[task(number) for number in range(200)])
    for number in range(200):
        assert peer.claim(peer.register(number), 1)
    broker_rig.advance_ms(LEASES.session_ms - 100)
    index = broker_rig.broker.applied_index
    broker_rig.advance_ms(200)
    assert peer.call(m.Workers).workers == []
    assert broker_rig.broker.applied_index <= index + 3


def test_session_reopened_in_the_entry_that_ends_it_survives():
    broker_rig = BrokerRig()
    peer = broker_rig.connect()
    session = peer.register()
    broker = broker_rig.broker
    for command in (SessionsEnd([session]), SessionOpen(session, "worker-1", ["work"], ["default"])):
        broker.leadership.proposer.propose(command, 1, 64, lambda _answer, _index: None)
    broker_rig.settle()
    assert peer.heartbeat(session).lost == []


def test_restart_gives_each_lease_a_full_timeout():
    broker_rig = BrokerRig()
    _peer, session, grant = granted(broker_rig)
    broker_rig.advance_ms(2_500)
    broker_rig.restart()
    peer = broker_rig.connect()
    broker_rig.advance_ms(LEASES.lease_ms - 200)
    assert peer.state(task_id(1)) == "running"
    assert peer.heartbeat(session, lease(grant)).lost == []
    broker_rig.advance_ms(2_000)
    assert peer.report(session, complete(grant)) == [0]


def test_unrenewed_leases_expire_after_a_restart():
    broker_rig = BrokerRig()
    granted(broker_rig)
    broker_rig.lose_power()
    broker_rig.start()
    peer = broker_rig.connect()
    broker_rig.advance_ms(LEASES.lease_ms + 200)
    assert peer.state(task_id(1)) == "pending"
    broker_rig.advance_ms(LEASES.session_ms)
    assert peer.call(m.Workers).workers == []


def test_paused_broker_gives_heartbeats_time_to_arrive():
    """The broker gets SIGSTOP for an hour and then SIGCONT. The workers were alive all the time."""
    broker_rig = BrokerRig()
    peer, session, grant = granted(broker_rig)
    broker_rig.pause_ms(3_600_000)
    assert peer.state(task_id(1)) == "running"
    broker_rig.advance_ms(1_000)
    assert peer.heartbeat(session, lease(grant)).lost == []
    broker_rig.advance_ms(2_500)
    assert peer.report(session, complete(grant)) == [0]


@pytest.mark.parametrize("jump_ms", [-86_400_000, 86_400_000])
def test_wall_clock_change_expires_no_lease(jump_ms):
    broker_rig = BrokerRig()
    peer, session, grant = granted(broker_rig)
    broker_rig.clock.jump_wall_ms(jump_ms)
    broker_rig.advance_ms(2_000)
    assert peer.state(task_id(1)) == "running"
    assert peer.heartbeat(session, lease(grant)).lost == []


def test_claim_keeps_a_session_alive():
    broker_rig = BrokerRig()
    peer = broker_rig.connect()
    session = peer.register()
    for seq in range(1, 6):
        rid = peer.send_claim(session, seq, 1, 3_000)
        broker_rig.advance_ms(3_100)
        assert peer.reply(rid).grants == []
    assert len(peer.call(m.Workers).workers) == 1


def test_sessions_with_many_declarations_expire_in_several_entries(rig):
    driver, sessions = Driver(), [id_of(n) for n in range(1, 21)]
    rig.leases = LeaseTable(rig.clock, 1_000, 1_000, driver.machine.declaration_weight)
    hooks = [hook(type=f"t{n}", queues=[f"q{n}" for n in range(50)]) for n in range(30)]
    for session in sessions:
        driver.open_session(session)
        driver.execute(HooksDeclare(session, hooks))
        rig.leases.open_session(session, "a", [], [])
    rig.advance_ms(1_000)
    service = LeaseExpiryService(rig.leases, rig._propose)
    for _ in sessions:
        service.run_once()
    assert len(rig.proposed) > 1
    assert [session for command, _weight in rig.proposed for session in command.sessions] == sessions
