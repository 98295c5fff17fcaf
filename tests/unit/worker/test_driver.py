"""The driver's ticks and connections, with a fake core and a fake broker."""

from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import attrs
import pytest
import structlog.testing
import trio
import trio.testing

from tests.unit.client.fake_broker import CLOSE, FakeBroker
from tests.unit.worker.jobs import OutcomeRecorder, create_attempt
from tests.unit.worker.rig import create_handlers
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.errors import TqError, Unauthenticated
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.sim.random import SeededRandom
from tq.system import RealClock
from tq.worker.attempts.attempt import CompletionQueue
from tq.worker.attempts.routes import STEP_BATCH_TASKS
from tq.worker.core import WorkerState
from tq.worker.driver import DEBUG_EVENTS, WARNING_EVENTS, WorkerDriver


@attrs.define
class Orders:
    to_start: list[Any] = attrs.field(factory=list)
    to_stop: list[Any] = attrs.field(factory=list)
    to_kill: list[Any] = attrs.field(factory=list)


@attrs.define
class FakeCore:
    """A fake core that sends the messages in ``out`` once. ``steps`` counts the ticks."""

    state: WorkerState = WorkerState.RUNNING
    session: bytes | None = None
    leader_hint: str | None = None
    nodes: list[str] = attrs.field(factory=list)
    success_count: int = 0
    should_reconnect: bool = False
    wakes: int | None = None
    out: list[m.Message] = attrs.field(factory=list)
    attempts: Orders = attrs.field(factory=Orders)
    claimer: Any = None
    final_messages: Any = None
    log_events: list[Any] = attrs.field(factory=list)
    ended: list[Any] = attrs.field(factory=list)
    received: list[m.Message] = attrs.field(factory=list)
    failures: list[TqError] = attrs.field(factory=list)
    steps: int = 0
    connections: int = 0
    changed: trio.Event = attrs.field(factory=trio.Event)

    def run_timers(self) -> int:
        return 0

    def take_messages(self, now_ms: int) -> list[m.Message]:
        self.steps += 1
        out, self.out = self.out, []
        return out

    def wake_ms(self) -> int | None:
        return self.wakes

    def on_finished(self, attempt: Any, outcome: Any) -> None:
        self.ended.append((attempt, outcome))

    def on_connected(self, hello: m.HelloReply) -> None:
        self.connections += 1
        self._change()

    def on_message(self, message: m.Message) -> bool:
        self.received.append(message)
        self._change()
        return True

    def on_disconnected(self) -> None:
        self.should_reconnect = False
        self._change()

    def on_worker_rejected(self, error: TqError) -> None:
        self.failures.append(error)
        self._change()

    def _change(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


class Recorder:
    """An executor that records its calls."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, Any]] = []

    def start(self, attempt: Any) -> None:
        self.calls.append(("start", attempt))

    def stop(self, attempt: Any) -> None:
        self.calls.append(("stop", attempt))

    def kill(self, attempt: Any) -> None:
        self.calls.append(("kill", attempt))


def a_shell(core: Any, brokers: str = "127.0.0.1:1") -> WorkerDriver:
    driver = WorkerDriver(core, ConnectionOptions(brokers), "tq-worker/test", RealClock(), SeededRandom(7))
    recorder = Recorder()
    driver.executors = {"thread": recorder, "process": recorder, "async": recorder}
    return driver


async def until(core: FakeCore, condition: Any) -> None:
    with trio.fail_after(20):
        while not condition():
            await core.changed.wait()


async def test_attempts_reach_their_executors_in_order(nursery: trio.Nursery) -> None:
    core = FakeCore()
    driver = a_shell(core)
    attempt = create_attempt(create_handlers(), "t")
    core.attempts = Orders([attempt], [attempt], [attempt])
    nursery.start_soon(driver.run)
    await trio.testing.wait_all_tasks_blocked()
    recorder: Any = driver.executors["thread"]
    assert recorder.calls == [("start", attempt), ("stop", attempt), ("kill", attempt)]
    assert core.attempts == Orders()


async def test_burst_of_completions_causes_one_tick(nursery: trio.Nursery) -> None:
    core = FakeCore()
    driver = a_shell(core)
    nursery.start_soon(driver.run)
    await trio.testing.wait_all_tasks_blocked()
    before = core.steps
    for number in range(1, 51):
        driver.on_finished(create_attempt(create_handlers(), "t", number=number), OutcomeRecorder())  # type: ignore[arg-type]
    await trio.testing.wait_all_tasks_blocked()
    assert len(core.ended) == 50
    assert core.steps == before + 1


@pytest.mark.parametrize(
    ("has_surplus", "is_slot_refilled", "wakeups"), [(True, True, 0), (False, True, 1), (True, False, 1)]
)
async def test_completions_in_a_backlog_wait_for_a_shared_tick(
    nursery: trio.Nursery, mock_clock: trio.testing.MockClock, has_surplus: bool, is_slot_refilled: bool, wakeups: int
) -> None:
    core, woken = FakeCore(claimer=SimpleNamespace(has_surplus=lambda: True)), list[Any]()
    driver = a_shell(core)
    queue = CompletionQueue(driver.on_finished, woken.append)
    driver.completion_queues, queue.will_be_collected = [queue], driver.will_collect
    nursery.start_soon(driver.run)
    await trio.testing.wait_all_tasks_blocked()
    first, second, third = (create_attempt(create_handlers(), "t", number=number) for number in (1, 2, 3))
    first.successor, second.successor, third.is_started_by_executor = second, third, is_slot_refilled
    driver.on_finished(first, STOPPED_OUTCOME)
    core.claimer.has_surplus = lambda: has_surplus
    queue.put(second, STOPPED_OUTCOME)
    await trio.testing.wait_all_tasks_blocked()
    assert (core.steps, len(woken)) == (1, wakeups)
    mock_clock.jump(1)
    await trio.testing.wait_all_tasks_blocked()
    assert [attempt for attempt, _outcome in core.ended] == [first, second]


def test_quit_reports_the_completions_that_wait_for_a_shared_tick() -> None:
    core, reported = FakeCore(), list[Any]()
    core.final_messages = lambda: reported.extend(core.ended)
    driver = a_shell(core)
    queue = CompletionQueue(driver.on_finished, lambda _deliver: None)
    driver.completion_queues = [queue]
    queue.put(attempt := create_attempt(create_handlers(), "t"), STOPPED_OUTCOME)
    driver.quit()
    assert reported == [(attempt, STOPPED_OUTCOME)]


async def test_driver_ticks_at_the_cores_wake_time(nursery: trio.Nursery) -> None:
    core = FakeCore(wakes=RealClock().monotonic_ms() + 30)
    driver = a_shell(core)
    nursery.start_soon(driver.run)
    with trio.fail_after(20):
        while core.steps < 2:
            await trio.sleep(0.001)
    assert RealClock().monotonic_ms() >= (core.wakes or 0)


async def test_driver_stops_with_the_core(nursery: trio.Nursery) -> None:
    core = FakeCore()
    driver = a_shell(core)
    with trio.fail_after(20):
        async with trio.open_nursery() as inner:
            inner.start_soon(driver.run)
            await trio.testing.wait_all_tasks_blocked()
            core.state = WorkerState.STOPPED
            driver.wake()


async def test_new_session_calls_on_session(nursery: trio.Nursery) -> None:
    core = FakeCore()
    driver = a_shell(core)
    opened = []
    driver.on_session = lambda: opened.append(core.session)
    nursery.start_soon(driver.run)
    for session in (b"a", b"a", None, b"b"):
        core.session = session
        driver.wake()
        await trio.testing.wait_all_tasks_blocked()
    assert opened == [b"a", b"b"]


async def test_messages_are_sent_and_replies_delivered(nursery: trio.Nursery) -> None:
    with FakeBroker(lambda request: m.PingReply(request.rid, 5)) as broker:
        core = FakeCore()
        driver = a_shell(core, broker.address)
        nursery.start_soon(driver.run)
        nursery.start_soon(driver.keep_connected)
        await until(core, lambda: core.connections == 1)
        core.out = [m.Ping(1), m.Ping(2)]
        driver.wake()
        await until(core, lambda: len(core.received) == 2)
        nursery.cancel_scope.cancel()


async def test_driver_ticks_between_large_step_replies(nursery: trio.Nursery) -> None:
    turns = []  # The tick count before each reply.

    class Counting(FakeCore):
        def on_message(self, message: m.Message) -> bool:
            turns.append(self.steps)
            return True

    core = Counting()
    nursery.start_soon(
        a_shell(core)._serve_connection,
        OneRead([m.AppendStepsReply(rid, 1, 1, [0] * STEP_BATCH_TASKS) for rid in (1, 2)]),
    )
    await trio.testing.wait_all_tasks_blocked()
    assert turns == [1, 2]
    nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("has_work", "ticks"), [([False, False], 0), ([True, False], 1), ([True, True], 1)])
async def test_read_causes_a_tick_only_if_the_core_has_work(
    nursery: trio.Nursery, has_work: list[bool], ticks: int
) -> None:
    class Selective(FakeCore):
        def on_message(self, message: m.Message) -> bool:
            return has_work[message.rid]  # type: ignore[attr-defined, no-any-return]

    core = Selective()
    nursery.start_soon(a_shell(core)._serve_connection, OneRead([m.AppendStepsReply(rid, 1, 1, [0]) for rid in (0, 1)]))
    await trio.testing.wait_all_tasks_blocked()
    assert core.steps == 1 + ticks  # The first tick follows the handshake.
    nursery.cancel_scope.cancel()


class OneRead:
    """A connection that delivers these messages in one read, and then nothing."""

    address = "127.0.0.1:1"
    has_partial_message = False

    def __init__(self, messages: list[m.Message]) -> None:
        self._messages = messages

    async def handshake(self, _client: str, *, can_move: bool) -> m.HelloReply:
        return m.HelloReply(0, 1, [], {}, 1_000, b"C" * 16, "n1", None, "tq/test", 0)

    async def drain_output(self) -> None: ...

    async def read(self) -> list[m.Message]:
        messages, self._messages = self._messages, []
        return messages or await trio.sleep_forever()


async def test_only_other_threads_use_call_soon(nursery: trio.Nursery) -> None:
    core, soon = FakeCore(), list[Any]()
    driver = a_shell(core)
    poke = driver.create_threadsafe_wake(soon.append)
    nursery.start_soon(driver.run)
    await trio.testing.wait_all_tasks_blocked()
    poke()
    await trio.testing.wait_all_tasks_blocked()
    assert (core.steps, soon) == (2, [])
    await trio.to_thread.run_sync(poke)
    (scheduled,) = soon
    scheduled()
    assert core.steps == 3
    nursery.cancel_scope.cancel()


async def test_rejection_is_reported_after_all_brokers_reject(nursery: trio.Nursery) -> None:
    rejection = Unauthenticated("who are you?")
    with (
        FakeBroker(lambda _: None, hello_error=rejection) as one,
        FakeBroker(lambda _: None, hello_error=rejection) as other,
    ):
        core = FakeCore()
        nursery.start_soon(a_shell(core, f"{one.address},{other.address}").keep_connected)
        await until(core, lambda: core.failures)
        assert (one.connections, other.connections) == (1, 1)
        assert isinstance(core.failures[0], Unauthenticated)
        other.hello_error = None
        await until(core, lambda: core.connections == 1)
        nursery.cancel_scope.cancel()


async def test_message_can_move_the_wakeup_earlier(nursery: trio.Nursery) -> None:
    with FakeBroker(lambda request: m.PingReply(request.rid, 5)) as broker:
        core = FakeCore(wakes=RealClock().monotonic_ms() + 3_600_000)
        driver = a_shell(core, broker.address)
        nursery.start_soon(driver.run)
        nursery.start_soon(driver.keep_connected)
        await until(core, lambda: core.connections == 1)
        await trio.testing.wait_all_tasks_blocked(0.01)
        core.out = [m.Ping(1)]
        core.wakes = RealClock().monotonic_ms() + 20  # Takes effect in the next tick.
        driver._tick_now()
        steps = core.steps
        with trio.fail_after(20):
            while core.steps < steps + 2:
                await trio.sleep(0.001)
        nursery.cancel_scope.cancel()


async def test_dropped_connection_is_replaced(nursery: trio.Nursery) -> None:
    with FakeBroker(lambda request: None) as broker:
        core = FakeCore()
        driver = a_shell(core, broker.address)
        nursery.start_soon(driver.run)
        nursery.start_soon(driver.keep_connected)
        await until(core, lambda: core.connections == 1)
        core.should_reconnect = True
        driver.wake()
        await until(core, lambda: core.connections == 2)
        nursery.cancel_scope.cancel()


async def test_leader_hint_is_tried_first(nursery: trio.Nursery) -> None:
    with FakeBroker(lambda request: None) as leader, FakeBroker(lambda request: CLOSE) as follower:
        core = FakeCore(leader_hint=leader.address)
        driver = a_shell(core, follower.address)
        nursery.start_soon(driver.run)
        nursery.start_soon(driver.keep_connected)
        await until(core, lambda: core.connections == 1)
        core.out = [m.Ping(1)]
        driver.wake()
        await until(core, lambda: leader.connections == 1)
        nursery.cancel_scope.cancel()


async def test_leader_hint_to_another_cluster_is_dropped(nursery: trio.Nursery) -> None:
    with FakeBroker(lambda request: CLOSE) as ours, FakeBroker(lambda request: None) as other:
        other.cluster_id = b"X" * 16
        core = FakeCore(leader_hint=other.address)
        driver = a_shell(core, f"{ours.address},{other.address}")
        nursery.start_soon(driver.run)
        nursery.start_soon(driver.keep_connected)
        await until(core, lambda: core.connections == 1)
        core.out = [m.Ping(1)]
        driver.wake()
        await until(core, lambda: core.connections == 2)
        assert (ours.connections, other.connections) == (2, 1)
        nursery.cancel_scope.cancel()


async def test_reconnects_back_off_with_jitter(nursery: trio.Nursery, autojump_clock: trio.testing.MockClock) -> None:
    core = FakeCore()
    driver = a_shell(core)
    tried: list[float] = []

    async def serve_one() -> str:
        tried.append(trio.current_time())
        return "Connection refused"

    driver._connect_once = serve_one  # type: ignore[method-assign]
    with structlog.testing.capture_logs() as logs:
        with trio.move_on_after(60):
            await driver.keep_connected()
    waits = [after - before for before, after in pairwise(tried)]
    assert 0.02 < waits[0] < 0.1
    assert all(0.9 < wait < 2.1 for wait in waits[8:])
    assert len(set(waits)) > len(waits) // 2, "without jitter all workers would come at once"
    assert len(logs) < len(tried) / 4


def test_log_level_tables_match_the_cores_events() -> None:
    """An event that is renamed only in the core would be logged at the wrong level."""
    from pathlib import Path

    from tq.worker import driver

    tables = Path(driver.__file__)
    source = "".join(path.read_text() for path in tables.parents[1].rglob("*.py") if path != tables)
    assert [event for event in WARNING_EVENTS | DEBUG_EVENTS if f'"{event}"' not in source] == []
