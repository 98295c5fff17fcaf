"""When a burst worker exits, on simulated brokers."""

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

import tq
from tests.unit.worker.rig import CoreRig, only_message
from tq import App, Finished, Retry, Snooze, group
from tq.broker.leader.leadership import Leadership
from tq.errors import BrokerUnavailable, ConfigError, NotLeader
from tq.protocol import messages as m
from tq.testing import cluster, memory_broker
from tq.testing.simulation import Simulation
from tq.worker.core import WorkerState
from tq.worker.outbox_relay import OutboxCheck
from tq.worker.session.burst import CONNECT_TIMEOUT_MS, OUTAGE_TIMEOUT_MS, POLL_MS_MAX, Burst

NOTHING = {"delayed": 0, "waiting": 0, "pending": 0, "running_elsewhere": 0}
app = App()
shared_rate = app.limit("shared", rate="4/m")
keyed_rate = app.limit("keyed", rate="4/m")
daily = app.limit("daily", quota="2/d")
provider = app.limit("provider", rate="10/s")
approval = app.promise("approval", bool)
ran: list[int] = []


@app.task
def note(number: int) -> int:
    ran.append(number)
    return number + 1


@app.task
def submit_next(number: int) -> None:
    note.submit(number)


@app.task
def delegate(number: int) -> Any:
    return note.task(number).then(note)


@app.task(retry=Retry(max_attempts=1))
def fail() -> int:
    raise ValueError


@app.task
def watched() -> None: ...


@app.on_finished(watched, queue="hooks")
def hook(task: Finished[None]) -> None:
    ran.append(1)


@app.task
def snooze_once(seconds: int) -> None:
    ran.append(len(ran) + 1)
    if len(ran) == 1:
        raise Snooze(seconds)


@app.task(limits=[provider])
def pause_once(seconds: int) -> None:
    ran.append(len(ran) + 1)
    if len(ran) == 1:
        raise Snooze(seconds, pause=provider)


@app.batch_task(size=10, wait=90)
def note_all(numbers: list[int]) -> None:
    ran.extend(numbers)


@app.durable_task
def await_children() -> None:
    note.task(note.task(1).result()).result()


@app.durable_task
def sleep_first() -> None:
    tq.sleep(3_600)
    ran.append(1)


@app.durable_task
def ask_first() -> None:
    approval.task("Continue?").result()
    ran.append(1)


@app.task
def release(number: int) -> None:
    ran.append(-number)


@tq.step(undo=release)
def reserve(number: int) -> None:
    ran.append(number)


@app.durable_task
def saga() -> None:
    reserve(1)
    raise tq.Fatal("sold out")


@tq.step(limits=[shared_rate])
def call_api(number: int) -> None:
    ran.append(number)


@app.durable_task
def limited_steps() -> None:
    for number in (1, 2, 3):
        call_api(number)


def submit_three(**options: Any) -> None:
    for number in (1, 2, 3):
        note.options(**options).submit(number)


def with_queue(**settings: Any) -> None:
    app.client.set_queue("default", **settings)
    submit_three()


def pause_queue() -> None:
    app.client.pause("default")
    submit_three()


def run_elsewhere() -> None:
    note.options(concurrency_key="key").submit(0)
    session = app.client.register_worker([note.name], ["default"])
    assert session.claim(1)
    submit_three(concurrency_key="key")


class Case(NamedTuple):
    submit: Callable[[], object]
    ran: list[int]
    remaining: dict[str, int] = {}


CASES = {
    "empty queue": Case(lambda: None, []),
    "short pause of its limit": Case(lambda: pause_once.submit(20), [1, 2]),
    "long pause of its limit": Case(lambda: pause_once.submit(600), [1], {"delayed": 1}),
    "chain": Case(lambda: note.task(1).then(note).then(note).submit(), [1, 2, 3]),
    "submitted by a task": Case(lambda: submit_next.submit(1), [1]),
    "returned workflow": Case(lambda: delegate.submit(1), [1, 2]),
    "after a group": Case(lambda: group([note.task(1), note.task(2)]).then(note.task(3)).submit(), [1, 2, 3]),
    "error handler": Case(lambda: fail.task().then(note).on_failure(note, 1).submit(), [1]),
    "hook": Case(watched.submit, [1]),
    "compensation": Case(saga.submit, [-1, 1]),
    "durable parent": Case(await_children.submit, [1, 2]),
    "filling batch": Case(lambda: note_all.submit(1), [1]),
    "snooze without a delay": Case(lambda: snooze_once.submit(0), [1, 2]),
    "order key": Case(lambda: submit_three(order_key="key"), [1, 2, 3]),
    "concurrency key": Case(lambda: submit_three(concurrency_key="key"), [1, 2, 3]),
    "rate key": Case(lambda: submit_three(rate_key="key", rate="1/m"), [1, 2, 3]),
    "queue rate": Case(lambda: with_queue(rate="4/m"), [1, 2, 3]),
    "shared limit": Case(lambda: submit_three(limits=[shared_rate]), [1, 2, 3]),
    "keyed limit": Case(lambda: submit_three(limits=[keyed_rate.per(lambda number: "key")]), [1, 2, 3]),
    "limited steps": Case(limited_steps.submit, [1, 2, 3]),
    "delay": Case(lambda: submit_three(delay=20), [], {"delayed": 3}),
    "delayed chain": Case(lambda: note.options(delay=20).task(1).then(note).submit(), [], {"delayed": 1, "waiting": 1}),
    "backoff": Case(lambda: fail.options(retry=Retry(backoff_base=20)).submit(), [], {"delayed": 1}),
    "snooze": Case(lambda: snooze_once.submit(20), [1], {"delayed": 1}),
    "durable sleep": Case(sleep_first.submit, [], {"waiting": 1}),
    "promise": Case(ask_first.submit, [], {"waiting": 2}),
    "paused queue": Case(pause_queue, [], {"pending": 3}),
    "slow rate key": Case(lambda: submit_three(rate_key="key", rate="1/h"), [1], {"pending": 2}),
    "slow queue rate": Case(lambda: with_queue(rate="1/h"), [1], {"pending": 2}),
    "used quota": Case(lambda: submit_three(limits=[daily]), [1, 2], {"pending": 1}),
    "unknown type": Case(lambda: app.client.submit("unknown", b""), [], {"pending": 1}),
    "other queue": Case(lambda: submit_three(queue="other", rate_key="key", rate="1/s"), []),
    "slot of another worker": Case(run_elsewhere, [], {"pending": 3, "running_elsewhere": 1}),
}


def run_burst(broker: Simulation, **options: Any) -> dict[str, Any] | None:
    core = broker.worker(app, **options).core
    core.burst = burst = Burst()
    broker._runtime.drive(lambda: core.state is WorkerState.STOPPED, 600)
    return burst.remaining


@pytest.fixture(autouse=True)
def _reset() -> None:
    ran.clear()


@pytest.mark.parametrize("name", CASES)
def test_burst_runs_ready_work_and_counts_the_rest(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tq.worker.session.burst.POLL_MS_MIN", 1)  # No case may depend on the pause before a poll.
    case = CASES[name]
    with memory_broker(check=False) as broker:
        broker.use(app)
        case.submit()
        assert run_burst(broker) == NOTHING | case.remaining
        assert sorted(ran) == case.ran


@pytest.mark.parametrize("name", ["hook", "compensation"])
def test_burst_waits_for_a_leader_that_is_behind(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with memory_broker() as broker:
        core = broker.run(app).core
        core.burst = Burst()
        with monkeypatch.context() as patch:
            patch.setattr(Leadership, "run_once", lambda _self: None)
            patch.setattr(Leadership, "wait_ms", lambda _self: 1_000)
            CASES[name].submit()
            broker.advance(5)
            assert core.state is WorkerState.RUNNING
        broker.advance(5)
        assert (core.burst.remaining, sorted(ran)) == (NOTHING, CASES[name].ran)


def test_burst_continues_through_a_failover() -> None:
    with cluster() as nodes:
        nodes.use(app)
        submit_three(rate_key="key", rate="6/m")
        core = nodes.worker(app).core
        core.burst = Burst()
        nodes.advance(3)
        nodes.kill(nodes.elect())
        nodes.advance(60)
        assert (ran, core.burst.remaining, core.state) == ([1, 2, 3], NOTHING, WorkerState.STOPPED)


def test_partitioned_leader_does_not_end_a_burst() -> None:
    with cluster(check=False) as nodes:
        worker = nodes.run(app)
        nodes.advance(2)
        leader = nodes.elect()
        nodes.partition([leader, worker], [node for node in nodes.nodes if node != leader])
        worker.core.burst = Burst()
        with pytest.raises(BrokerUnavailable):
            nodes.advance(60)
        assert worker.core.burst.remaining is None


def open_rig(burst: Burst) -> CoreRig:
    rig = CoreRig()
    rig.core.burst = burst
    rig.open()
    return rig


def poll(rig: CoreRig) -> m.CheckIdle:
    return only_message(rig.advance(POLL_MS_MAX), m.CheckIdle)


def reply_idle(rig: CoreRig, request: m.CheckIdle) -> bool:
    """Report that no work is left, and return whether the worker shuts down."""
    rig.core.on_message(m.CheckIdleReply(request.rid, True, 0, 0, 0, 0))
    rig.step()
    return rig.core.state is not WorkerState.RUNNING


def test_unreachable_broker_is_an_error() -> None:
    rig = CoreRig()
    rig.core.burst = Burst()
    rig.step()
    rig.advance(CONNECT_TIMEOUT_MS)
    assert (type(rig.core.failure), rig.core.state) == (BrokerUnavailable, WorkerState.STOPPED)


def test_rejected_poll_is_repeated() -> None:
    rig = open_rig(Burst())
    rig.reject(poll(rig).rid, NotLeader("an election is in progress"))
    assert poll(rig)
    assert rig.core.failure is None


def test_only_a_poll_after_the_outbox_was_emptied_counts() -> None:
    check = OutboxCheck()
    rig = open_rig(Burst(lambda: check))
    early = poll(rig)
    check.rows_left = 2
    assert not reply_idle(rig, early)
    assert reply_idle(rig, poll(rig))
    assert ("burst finished", NOTHING | {"in_outbox": 2}) in rig.log_events


def test_failing_outbox_is_an_error() -> None:
    rig = open_rig(Burst(lambda: OutboxCheck(is_failing=True)))
    for _ in range(OUTAGE_TIMEOUT_MS // POLL_MS_MAX - 1):
        assert not reply_idle(rig, poll(rig))
    rig.advance(2 * POLL_MS_MAX)
    assert isinstance(rig.core.failure, ConfigError)


def test_burst_waits_for_the_workers_other_processes() -> None:
    is_alone = [False, True]
    rig = open_rig(Burst(is_alone=lambda: is_alone.pop(0)))
    assert [reply_idle(rig, poll(rig)) for _ in range(2)] == [False, True]
