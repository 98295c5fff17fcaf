"""The worker core's invariants under random faults, against a minimal model of a broker."""

import random
from typing import Any

import pytest

from tests.unit.worker.rig import CoreRig, create_grant, task_id
from tq.attempt.outcomes import STOPPED_OUTCOME, outcome_of_crash
from tq.errors import Backpressure, BrokerUnavailable, DiskFull, InternalError, NotLeader, SessionLost, to_wire
from tq.model.enums import CANCELLED, COMPLETE, FAIL, RELEASE, UNSTARTED
from tq.protocol import messages as m
from tq.protocol.outcomes import build_failure
from tq.worker.core import WorkerState

pytestmark = pytest.mark.slow

ERRORS = [
    BrokerUnavailable("no"),
    NotLeader("no"),
    Backpressure("no", retry_after=1),
    DiskFull("no", retry_after=1),
    InternalError("no"),
]
SLOTS = 5
STEPS = 400


class Broker:
    """A minimal broker that randomly fails requests. ``leases`` maps each fence to its session."""

    def __init__(self, rng: random.Random) -> None:
        self.chance = rng
        self.sessions: dict[bytes, tuple[int, list[int]]] = {}  # The number and fences of each session's last claim.
        self.leases: dict[int, bytes] = {}
        self.applied: dict[int, int] = {}  # The outcome of each fence.
        self.stale: set[int] = set()
        self.fence = 0

    def answer(self, request: m.Message) -> m.Message | None:
        rid: int = request.rid  # type: ignore[attr-defined]
        if self.chance.random() < 0.05:
            error = self.chance.choice(ERRORS)
            return m.ErrorReply(rid, to_wire(error))
        match request:
            case m.RegisterWorker():
                self.sessions.setdefault(request.session, (0, []))
                return m.RegisterReply(rid, 1, 30_000, 15_000, 30_000)
            case m.DeregisterWorker():
                self.end(request.session)
                return m.DeregisterReply(rid, 1)
            case m.TaskResult():
                return m.ResultReply(rid, 1, [self._outcome(item) for item in request.items])
            case m.ClaimTask():
                return self._claim(request)
            case m.Queues():
                return m.QueuesReply(rid, 1, [])
            case m.HoldUndos():
                return m.HoldUndosReply(rid)
            case m.Progress():
                return m.ProgressReply(rid)
            case m.Ping():
                return m.PingReply(rid, 1)
        raise AssertionError(request)

    def end(self, session: bytes) -> None:
        self.sessions.pop(session, None)
        self.leases = {fence: holder for fence, holder in self.leases.items() if holder != session}

    def _outcome(self, item: list[Any]) -> Any:
        _id, fence, outcome, _body = item
        if self.leases.pop(fence, None) is not None:
            assert fence not in self.applied
            self.applied[fence] = outcome
            return 0
        if self.applied.get(fence) == outcome:
            return 1
        self.stale.add(fence)
        return [2, None]

    def _claim(self, request: m.ClaimTask) -> m.Message:
        if request.session not in self.sessions:
            return m.ErrorReply(request.rid, to_wire(SessionLost("ended")))
        number, fences = self.sessions[request.session]
        assert request.seq >= number, "the worker went back in its numbers"
        if request.seq > number:
            fences = []
            for _ in range(self.chance.choice([request.max_n, self.chance.randint(0, request.max_n)])):
                self.fence += 1
                self.leases[self.fence] = request.session
                fences.append(self.fence)
            if fences:
                self.sessions[request.session] = (request.seq, fences)
        held = [fence for fence in fences if self.leases.get(fence) == request.session]
        return m.ClaimReply(request.rid, 1, [self.a_grant(fence) for fence in held])

    def a_grant(self, fence: int) -> list[Any]:
        type_ = "tpc"[fence % 3]
        return create_grant(fence, type_, timeout_ms=5_000 if fence % 7 == 0 else None)


class Run:
    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.rig = CoreRig(
            concurrency=SLOTS, drain_ms=20_000, **({} if self.chance.random() < 0.7 else {"prefetch_max": 0})
        )
        self.broker = Broker(self.chance)
        self.requests: list[m.Message] = []  # In flight.
        self.answers: list[m.Message] = []
        self.is_connected = False
        self.reported_fences: set[int] = set()  # Fences whose outcome the broker must receive.

    def turn(self, ms: int) -> None:
        self.requests += self.rig.advance(ms)
        core = self.rig.core
        assert len(core.attempts.running) <= SLOTS
        assert {*core.attempts.running, *self.at_hand} >= {
            fence for fence, attempt in core.attempts.leased.items() if not attempt.is_finished
        }
        fences = [attempt.fence for attempt in self.rig.started]
        assert len(fences) == len(set(fences)), "a grant was begun twice"
        if core.should_reconnect:
            self.lose()

    @property
    def at_hand(self) -> set[int]:
        """The fences of the prefetched attempts."""
        jobs = self.rig.core.attempts
        return {
            fence for fence, attempt in jobs.leased.items() if fence not in jobs.running and not attempt.is_finished
        }

    def lose(self) -> None:
        if self.is_connected:
            self.is_connected = False
            for request in self.requests[: self.chance.randint(0, len(self.requests))]:
                self.broker.answer(request)  # The request arrives, but its reply is lost.
            self.requests.clear()
            self.answers.clear()
            self.rig.core.on_disconnected()

    def inject_fault(self) -> None:
        core, rng, broker = self.rig.core, self.chance, self.broker
        match rng.randint(0, 12):
            case 0:
                self.lose()
            case 1 if self.is_connected:
                self.answers.append(m.GoAway("stopping"))
            case 2:
                for session in list(broker.sessions):
                    broker.end(session)
                    if rng.random() < 0.5:
                        core.on_session_lost(session)
            case 3 if core.session and broker.leases:
                fence = rng.choice(list(broker.leases))
                core.on_heartbeat_reply(
                    core.session, m.HeartbeatReply(1, [[task_id(fence), fence, rng.choice([0, 3_000])]], [], False)
                )
            case 4 if core.session and core.attempts.leased:
                fence = rng.choice(list(core.attempts.leased))
                broker.leases.pop(fence, None)
                core.on_heartbeat_reply(core.session, m.HeartbeatReply(1, [], [[task_id(fence), fence]], False))
            case _:
                self.finish()

    def finish(self) -> None:
        core, rng = self.rig.core, self.chance
        for attempt in list(core.attempts.running.values()):
            if rng.random() < 0.5:
                if attempt.stop_reason is not None and rng.random() < 0.8:
                    core.on_finished(attempt, STOPPED_OUTCOME)
                else:
                    outcome = rng.choice([(COMPLETE, ["", b""]), build_failure("E", "", ""), outcome_of_crash("C", "")])
                    is_discarded = attempt.is_abandoned or attempt.context.may_be_partial
                    if not is_discarded and outcome[0] in (COMPLETE, FAIL):
                        self.reported_fences.add(attempt.fence)
                    core.on_finished(attempt, outcome)

    def deliver(self) -> None:
        rng = self.chance
        if not self.is_connected:
            if rng.random() < 0.5:
                self.rig.connect()
                self.is_connected = True
            return
        while self.requests and rng.random() < 0.8:
            answer = self.broker.answer(self.requests.pop(0))
            if answer is not None:
                self.answers.append(answer)
        while self.answers and rng.random() < 0.8:
            self.rig.core.on_message(self.answers.pop(0))
            self.turn(0)
            if not self.is_connected:
                return


@pytest.mark.parametrize("seed", [*range(1, 29), 373676322, 4261353064])
def test_no_grant_starts_twice_and_every_outcome_is_reported(seed: int) -> None:
    run = Run(seed)
    for _ in range(STEPS):
        run.deliver()
        run.inject_fault()
        run.turn(run.chance.choice([0, 1, 50, 2_000]))
    core, broker = run.rig.core, run.broker
    assert len(run.rig.started) > 20, "too little happened to prove anything"
    for _ in range(300):
        run.deliver()
        run.turn(50)
    leased = {fence for fence, session in broker.leases.items() if session == core.session}
    assert leased <= {attempt.fence for attempt in run.rig.started} | run.at_hand, (
        "the broker believes that we have what we never saw"
    )
    core.drain()
    for _ in range(2_000):
        if core.state is WorkerState.STOPPED:
            break
        run.deliver()
        run.finish()
        run.turn(run.chance.choice([0, 50, 500]))
    assert core.state is WorkerState.STOPPED
    assert core.failure is None
    if "could not close the session" not in run.rig.events():
        too_late = {
            values["fence"]
            for event, values in run.rig.log_events
            if event == "outcome discarded because the lease was lost"
        }
        assert run.reported_fences <= broker.applied.keys() | broker.stale | too_late, "an outcome was lost"
        assert not broker.leases, "a lease was kept"
    started = {attempt.fence for attempt in run.rig.started}
    by_others = {fence for fence, outcome in broker.applied.items() if fence not in started}
    unbegun = {RELEASE, UNSTARTED, CANCELLED}
    assert {broker.applied[fence] for fence in by_others} <= unbegun, "an outcome of a task that was never begun"
    cancelled = {attempt.fence for attempt in run.rig.started if attempt.stop_reason is not None}
    assert all(
        fence in cancelled for fence, outcome in broker.applied.items() if outcome == CANCELLED and fence in started
    )
