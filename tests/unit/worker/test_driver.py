"""Turns and connections of the shell, with a core that the test plays and a broker of threads."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import attrs
import structlog.testing
import trio
import trio.testing

from tests.unit.client.fake_broker import CLOSE, FakeBroker
from tests.unit.worker.jobs import OutcomeRecorder, create_attempt
from tests.unit.worker.rig import create_handlers
from tq.errors import TqError, Unauthenticated
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.sim.random import SeededRandom
from tq.system import RealClock
from tq.worker.attempts.side_channel import STEP_BATCH_TASKS
from tq.worker.core import WorkerState
from tq.worker.driver import DEBUG_EVENTS, WARNING_EVENTS, WorkerDriver


@attrs.define
class Orders:
    to_start: list[Any] = attrs.field(factory=list)
    to_stop: list[Any] = attrs.field(factory=list)
    to_kill: list[Any] = attrs.field(factory=list)


@attrs.define
class FakeCore:
    """Says what the test puts into ``out``, once; ``steps`` counts the turns."""

    state: WorkerState = WorkerState.RUNNING
    session: bytes | None = None
    leader_hint: str | None = None
    nodes: list[str] = attrs.field(factory=list)
    success_count: int = 0
    should_reconnect: bool = False
    wakes: int | None = None
    out: list[m.Message] = attrs.field(factory=list)
    attempts: Orders = attrs.field(factory=Orders)
    log_events: list[Any] = attrs.field(factory=list)
    ended: list[Any] = attrs.field(factory=list)
    heard: list[m.Message] = attrs.field(factory=list)
    failures: list[TqError] = attrs.field(factory=list)
    steps: int = 0
    connections: int = 0
    changed: trio.Event = attrs.field(factory=trio.Event)

    def step(self) -> list[m.Message]:
        self.steps += 1
        out, self.out = self.out, []
        return out

    def wake_ms(self) -> int | None:
        return self.wakes

    def on_finished(self, job: Any, said: Any) -> None:
        self.ended.append((job, said))

    def on_connected(self, hello: m.HelloReply) -> None:
        self.connections += 1
        self._change()

    def on_message(self, message: m.Message) -> None:
        self.heard.append(message)
        self._change()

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
    """An executor that notes what it is told."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, Any]] = []

    def start(self, job: Any) -> None:
        self.calls.append(("start", job))

    def stop(self, job: Any) -> None:
        self.calls.append(("stop", job))

    def kill(self, job: Any) -> None:
        self.calls.append(("kill", job))


def a_shell(core: Any, brokers: str = "127.0.0.1:1") -> WorkerDriver:
    shell = WorkerDriver(core, ConnectionOptions(brokers), "tq-worker/test", RealClock(), SeededRandom(7))
    recorder = Recorder()
    shell.executors = {"thread": recorder, "process": recorder, "async": recorder}
    return shell


async def until(core: FakeCore, look: Any) -> None:
    with trio.fail_after(20):
        while not look():
            await core.changed.wait()


async def test_jobs_go_to_their_executors_in_order(nursery: trio.Nursery) -> None:
    core = FakeCore()
    shell = a_shell(core)
    job = create_attempt(create_handlers(), "t")
    core.attempts = Orders([job], [job], [job])
    nursery.start_soon(shell.run)
    await trio.testing.wait_all_tasks_blocked()
    recorder: Any = shell.executors["thread"]
    assert recorder.calls == [("start", job), ("stop", job), ("kill", job)]
    assert core.attempts == Orders()


async def test_a_burst_of_ends_is_one_turn(nursery: trio.Nursery) -> None:
    core = FakeCore()
    shell = a_shell(core)
    nursery.start_soon(shell.run)
    await trio.testing.wait_all_tasks_blocked()
    before = core.steps
    for number in range(1, 51):
        shell.on_finished(create_attempt(create_handlers(), "t", number=number), OutcomeRecorder())  # type: ignore[arg-type]
    await trio.testing.wait_all_tasks_blocked()
    assert len(core.ended) == 50
    assert core.steps == before + 1


async def test_it_turns_when_the_core_asked_for_it(nursery: trio.Nursery) -> None:
    core = FakeCore(wakes=RealClock().monotonic_ms() + 30)
    shell = a_shell(core)
    nursery.start_soon(shell.run)
    await trio.testing.wait_all_tasks_blocked()
    assert core.steps == 1
    with trio.fail_after(20):
        while core.steps < 2:
            await trio.sleep(0.001)
    assert RealClock().monotonic_ms() >= (core.wakes or 0)


async def test_it_ends_with_the_core(nursery: trio.Nursery) -> None:
    core = FakeCore()
    shell = a_shell(core)
    with trio.fail_after(20):
        async with trio.open_nursery() as inner:
            inner.start_soon(shell.run)
            await trio.testing.wait_all_tasks_blocked()
            core.state = WorkerState.STOPPED
            shell.wake()


async def test_an_opened_session_is_told(nursery: trio.Nursery) -> None:
    core = FakeCore()
    shell = a_shell(core)
    opened = []
    shell.on_session = lambda: opened.append(core.session)
    nursery.start_soon(shell.run)
    for session in (b"a", b"a", None, b"b"):
        core.session = session
        shell.wake()
        await trio.testing.wait_all_tasks_blocked()
    assert opened == [b"a", b"b"]


async def test_messages_go_out_and_answers_come_in(nursery: trio.Nursery) -> None:
    with FakeBroker(lambda request: m.PingReply(request.rid, 5)) as broker:
        core = FakeCore()
        shell = a_shell(core, broker.address)
        nursery.start_soon(shell.run)
        nursery.start_soon(shell.keep_connected)
        await until(core, lambda: core.connections == 1)
        core.out = [m.Ping(1), m.Ping(2)]
        shell.wake()
        await until(core, lambda: len(core.heard) == 2)
        nursery.cancel_scope.cancel()


async def test_what_many_functions_do_next_is_sent_before_others_go_on(nursery: trio.Nursery) -> None:
    turns = []  # before each answer

    class Counting(FakeCore):
        def on_message(self, message: m.Message) -> None:
            turns.append(self.steps)

    core = Counting()
    nursery.start_soon(
        a_shell(core)._serve_connection, OneRead([m.RememberReply(rid, 1, 1, [0] * STEP_BATCH_TASKS) for rid in (1, 2)])
    )
    await trio.testing.wait_all_tasks_blocked()
    assert turns == [1, 2]
    nursery.cancel_scope.cancel()


class OneRead:
    """A connection that brings these messages at once, and no others."""

    address = "127.0.0.1:1"

    def __init__(self, messages: list[m.Message]) -> None:
        self._messages = messages

    async def handshake(self, _client: str) -> m.HelloReply:
        return m.HelloReply(0, 1, [], {}, 1_000, b"C" * 16, "n1", None, "tq/test", 0)

    async def drain_output(self) -> None: ...

    async def read(self) -> list[m.Message]:
        messages, self._messages = self._messages, []
        return messages or await trio.sleep_forever()


async def test_only_other_threads_wake_the_loop_by_a_message(nursery: trio.Nursery) -> None:
    core, soon = FakeCore(), list[Any]()
    shell = a_shell(core)
    poke = shell.create_threadsafe_wake(soon.append)
    nursery.start_soon(shell.run)
    await trio.testing.wait_all_tasks_blocked()
    poke()
    await trio.testing.wait_all_tasks_blocked()
    assert (core.steps, soon) == (2, [])
    await trio.to_thread.run_sync(poke)
    assert soon == [shell.wake]
    nursery.cancel_scope.cancel()


async def test_a_key_is_refused_when_as_many_brokers_as_there_are_said_no(nursery: trio.Nursery) -> None:
    refusal = Unauthenticated("who are you?")
    with (
        FakeBroker(lambda _: None, hello_error=refusal) as one,
        FakeBroker(lambda _: None, hello_error=refusal) as other,
    ):
        core = FakeCore()
        nursery.start_soon(a_shell(core, f"{one.address},{other.address}").keep_connected)
        await until(core, lambda: core.failures)
        assert (one.connections, other.connections) == (1, 1)
        assert isinstance(core.failures[0], Unauthenticated)
        other.hello_error = None
        await until(core, lambda: core.connections == 1)
        nursery.cancel_scope.cancel()


async def test_it_wakes_earlier_when_a_message_asks_for_it(nursery: trio.Nursery) -> None:
    with FakeBroker(lambda request: m.PingReply(request.rid, 5)) as broker:
        core = FakeCore(wakes=RealClock().monotonic_ms() + 3_600_000)
        shell = a_shell(core, broker.address)
        nursery.start_soon(shell.run)
        nursery.start_soon(shell.keep_connected)
        await until(core, lambda: core.connections == 1)
        await trio.testing.wait_all_tasks_blocked(0.01)
        core.out = [m.Ping(1)]
        core.wakes = RealClock().monotonic_ms() + 20  # as of the turn that the answer causes
        shell._tick_now()
        steps = core.steps
        with trio.fail_after(20):
            while core.steps < steps + 2:
                await trio.sleep(0.001)
        nursery.cancel_scope.cancel()


async def test_a_connection_that_the_core_gives_up_is_replaced(nursery: trio.Nursery) -> None:
    with FakeBroker(lambda request: None) as broker:
        core = FakeCore()
        shell = a_shell(core, broker.address)
        nursery.start_soon(shell.run)
        nursery.start_soon(shell.keep_connected)
        await until(core, lambda: core.connections == 1)
        core.should_reconnect = True
        shell.wake()
        await until(core, lambda: core.connections == 2)
        nursery.cancel_scope.cancel()


async def test_the_leader_is_tried_first(nursery: trio.Nursery) -> None:
    with FakeBroker(lambda request: None) as leader, FakeBroker(lambda request: CLOSE) as follower:
        core = FakeCore(leader_hint=leader.address)
        shell = a_shell(core, follower.address)
        nursery.start_soon(shell.run)
        nursery.start_soon(shell.keep_connected)
        await until(core, lambda: core.connections == 1)
        core.out = [m.Ping(1)]
        shell.wake()
        await until(core, lambda: leader.connections == 1)
        nursery.cancel_scope.cancel()


async def test_a_leader_hint_that_leads_to_another_cluster_is_dropped(nursery: trio.Nursery) -> None:
    with FakeBroker(lambda request: CLOSE) as ours, FakeBroker(lambda request: None) as other:
        other.cluster_id = b"X" * 16
        core = FakeCore(leader_hint=other.address)
        shell = a_shell(core, f"{ours.address},{other.address}")
        nursery.start_soon(shell.run)
        nursery.start_soon(shell.keep_connected)
        await until(core, lambda: core.connections == 1)
        core.out = [m.Ping(1)]
        shell.wake()
        await until(core, lambda: core.connections == 2)
        assert (ours.connections, other.connections) == (2, 1)
        nursery.cancel_scope.cancel()


async def test_a_broker_that_is_away_is_tried_with_growing_waits(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    core = FakeCore()
    shell = a_shell(core)
    tried: list[float] = []

    async def serve_one() -> str:
        tried.append(trio.current_time())
        return "Connection refused"

    shell._connect_once = serve_one  # type: ignore[method-assign]
    with structlog.testing.capture_logs() as logs:
        with trio.move_on_after(60):
            await shell.keep_connected()
    waits = [after - before for before, after in pairwise(tried)]
    assert 0.02 < waits[0] < 0.1
    assert all(0.9 < wait < 2.1 for wait in waits[8:])
    assert len(set(waits)) > len(waits) // 2, "without jitter all workers would come at once"
    assert len(logs) < len(tried) / 4


def test_what_is_told_loudly_is_what_the_core_says() -> None:
    """A note that was renamed in the core would be told as a whisper."""
    import inspect

    from tq.worker import core
    from tq.worker.attempts import tracker
    from tq.worker.session import queue_warnings

    source = "".join(map(inspect.getsource, (core, queue_warnings, tracker)))
    assert [event for event in WARNING_EVENTS | DEBUG_EVENTS if f'"{event}"' not in source] == []
