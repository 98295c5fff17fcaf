"""A broker for one random program: the real state machine and client methods, without Raft or a network."""

import heapq
from collections.abc import Callable
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any

from tests.unit.durable.random_programs.runtimes import Runtime
from tests.unit.durable.virtual_time import run_without_loop
from tests.unit.statemachine.driver import START_MS
from tq.client.operations.tasks import Operations
from tq.errors import TqError
from tq.model.enums import FINAL_STATE_NAMES, Feature, SubmitOutcome
from tq.model.task_spec import Spec, parse
from tq.protocol import messages as m
from tq.sim.random import SeededRandom
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.durable import mailbox
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.settings import Settings
from tq.statemachine.views import queries
from tq.store.memory import MemoryStore
from tq.store.tables import Table
from tq.verdicts import Stopped
from tq.worker.context import CURRENT

SESSION = b"session".ljust(16, b"-")
SETTINGS = Settings(crashes_max=100)
REQUEST_TIMEOUT_MS = 30_000


class Broker:
    """Applies commands at the runtime's virtual time, which can also skip ahead while no handler is running.

    Attributes:
        on_created: Called with each task or promise that a submission has created.
        on_retried: Called with each task or promise that a client has retried.
    """

    def __init__(self, runtime: Runtime, types: list[str], queues: list[str]) -> None:
        self.txn = MemoryStore().txn
        self.on_created: Callable[[Spec], None] = lambda _spec: None
        self.on_retried: Callable[[Spec], None] = lambda _spec: None
        self._machine = StateMachine(self.txn, SETTINGS)
        self._runtime = runtime
        self._origin_s = runtime.now_s()
        self._skipped_ms = START_MS
        self._scheduled: list[tuple[int, int, c.Command]] = []
        self._numbers = count(1)
        self.execute(c.SessionOpen(SESSION, "worker", [*types, *Feature], queues))

    # ---- Time ------------------------------------------------------------------------------------------

    def now_ms(self) -> int:
        return self._skipped_ms + round((self._runtime.now_s() - self._origin_s) * 1000)

    def skip(self, duration_ms: int) -> None:
        self._skipped_ms += max(0, duration_ms)

    def skip_to_next_event(self) -> None:
        """Advance to the next scheduled command or timer, and apply it. Raises ``AssertionError`` if there is none."""
        timers = {kind: queries.next_due_ms(self.txn, kind, SETTINGS) for kind in (c.Timer.DUE, c.Timer.WAKE)}
        times_ms = [at_ms for at_ms in timers.values() if at_ms is not None] + [at[0] for at in self._scheduled[:1]]
        assert times_ms, "the task hangs, because nothing will wake it"
        self.skip(min(times_ms) - self.now_ms())
        self.catch_up()
        for kind, at_ms in timers.items():
            if at_ms is not None and at_ms <= self.now_ms():
                self.execute(c.Advance(int(kind), 100, 7))

    # ---- Commands --------------------------------------------------------------------------------------

    def execute(self, command: c.Command) -> Any:
        """Apply a command now, and return its response or raise its error."""
        self.catch_up()
        response = self._apply(self.now_ms(), command)
        if isinstance(response, TqError):
            raise response
        return response

    def schedule(self, delay_s: float, command: c.Command) -> None:
        """Apply another client's command after a delay. Its response is ignored."""
        heapq.heappush(self._scheduled, (self.now_ms() + round(delay_s * 1000), next(self._numbers), command))

    def catch_up(self) -> None:
        """Apply the scheduled commands that are due, each with its own log time."""
        while self._scheduled and self._scheduled[0][0] <= self.now_ms():
            time_ms, _number, command = heapq.heappop(self._scheduled)
            self._apply(time_ms, command)

    def _apply(self, time_ms: int, command: c.Command) -> Any:
        return self._machine.apply(self._machine.index + 1, encode_entry(time_ms, [command], FORMAT)).responses[0]

    def claim(self, queue: str) -> list[Any]:
        """Claim the next task of a queue, and return its grant."""
        (grant,) = self.execute(c.Claim(SESSION, next(self._numbers), [queue], 1))
        return list(grant)

    def state_of(self, id: bytes) -> str | None:
        self.catch_up()
        return queries.state_of(self.txn, id)

    # ---- Requests --------------------------------------------------------------------------------------

    async def respond(self, request: m.Message) -> m.Message:
        """Return the reply to a client's request."""
        self.catch_up()
        match request:
            case m.SubmitTask():
                items = self.execute(c.Submit(request.specs, request.atomic))
                for raw, item in zip(request.specs, items, strict=True):
                    if item == 0 or item[0] == SubmitOutcome.CREATED:
                        self.on_created(parse(raw))
                return m.SubmitReply(0, 0, items)
            case m.RetryTasks(ids=[id]):
                has_ended = self.state_of(id) in FINAL_STATE_NAMES
                items = self.execute(c.Retry(request.operation, [id]))
                if has_ended and self.state_of(id) not in FINAL_STATE_NAMES:
                    self.on_retried(parse(self.txn.get(Table.SPECS, id) or b""))
                return m.RetryReply(0, 0, items, None)
            case m.GetTask():
                return m.GetReply(0, 0, queries.get_task(self.txn, request.id, request.parts))
            case m.GetStates():
                return m.StatesReply(0, 0, [self.state_of(id) for id in request.ids])
            case m.WaitTask():
                has_ended = await self._long_poll(
                    lambda: self.state_of(request.id) in FINAL_STATE_NAMES, request.wait_ms
                )
                return m.WaitReply(0, 0, has_ended, queries.get_task(self.txn, request.id, request.parts))
            case m.WaitTasks():
                finished = await self._long_poll(
                    lambda: [id for id in request.ids if self.state_of(id) in FINAL_STATE_NAMES], request.wait_ms
                )
                rows = [[id, queries.get_task(self.txn, id, request.parts)] for id in finished]
                return m.WaitTasksReply(0, 0, rows, False, False)
            case m.PeekSignal():
                peek = partial(mailbox.peek, self.txn, request.id, request.name, request.after)
                found = await self._long_poll(peek, request.wait_ms)
                fields = found and [found.number, found.time_ms, found.content_type, found.data]
                return m.PeekSignalReply(0, 0, self.now_ms(), fields)
        raise AssertionError(f"unexpected request: {request}")

    async def _long_poll(self, read: Callable[[], Any], wait_ms: int) -> Any:
        """Return what ``read`` returns as soon as that is true, or after ``wait_ms``."""
        end_ms = self.now_ms() + wait_ms
        while not (value := read()) and self.now_ms() < end_ms:
            wake_ms = min(end_ms, self._scheduled[0][0]) if self._scheduled else end_ms
            await self._runtime.sleep(max(0, wake_ms - self.now_ms()) / 1000)
            self.catch_up()
        return value


class AsyncDirectClient:
    """Has the methods of ``AsyncClient``, and sends their requests straight to a ``Broker``."""

    def __init__(self, broker: Broker, runtime: Runtime, random: Random) -> None:
        self._broker = broker
        self._runtime = runtime
        self._random = random
        core: Any = SimpleNamespace(last_index=0, notices=None, address=None, keepalive=SimpleNamespace(transfer_ms=0))
        clock: Any = SimpleNamespace(monotonic_ms=broker.now_ms, wall_ms=broker.now_ms)
        self._operations = Operations(core, clock, SeededRandom(random.getrandbits(32)), REQUEST_TIMEOUT_MS)

    def __getattr__(self, method: str) -> Any:
        operations = self._operations
        return partial(self._call, getattr(operations, method.removeprefix("_"), None) or getattr(operations, method))

    async def _call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run a client method. Each reply takes a random time to arrive, and a killed worker sends nothing."""
        operation, reply = method(*args, **kwargs), None
        while True:
            try:
                effect = operation.send(reply)
            except StopIteration as stop:
                return stop.value
            if CURRENT.get().cancelled:
                raise Stopped
            reply = await self._broker.respond(effect.make_request(0))
            await self._runtime.sleep(self._random.choice([0, 0, 0.01]))


class DirectClient:
    """The blocking form of ``AsyncDirectClient``, for ``App.use``."""

    def __init__(self, broker: Broker, runtime: Runtime, random: Random) -> None:
        self.async_client = AsyncDirectClient(broker, runtime, random)

    def __getattr__(self, method: str) -> Any:
        call = getattr(self.async_client, method)
        return lambda *args, **kwargs: run_without_loop(call(*args, **kwargs))
