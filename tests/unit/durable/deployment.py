"""A deployment whose code a test can replace, and steps for replay tests."""

import asyncio
import functools
import uuid
from collections.abc import Callable
from typing import Any

import anyio
import pytest
import trio

from tests.support.unchecked_histories import beginning_unchecked_histories
from tests.unit.app.steps_rig import TASK_ID, DurableTaskRig, Loop
from tests.unit.durable.virtual_time import run_in_virtual_time, run_on_asyncio, run_on_trio
from tq import step
from tq.app.invoke import make_handler
from tq.calls.definition import Definition
from tq.model.divergence import Action, Divergence, encode_resolution
from tq.model.enums import COMPLETE, FAIL, PAUSE
from tq.protocol.outcomes import AttemptOutcome
from tq.serialization.codecs import JsonCodec
from tq.util.event_loop import is_async_callable
from tq.worker.context import Context
from tq.worker.executors.invoke import ainvoke, invoke
from tq.worker.handlers import Handler

effects: list[Any] = []
both_decorators = pytest.mark.parametrize("is_durable", [True, False], ids=["durable", "unchecked"])


class Deployment(DurableTaskRig):
    """One task, which each ``deploy`` replays with the given code in virtual time. A completion is not stored.

    Without ``is_durable``, the task begins an unchecked history.
    """

    def has_backlog(self) -> bool:
        return False

    def __init__(self, loop: Loop = "trio", *, is_durable: bool = True) -> None:
        super().__init__(lambda: None, loop=loop)
        self.is_durable = is_durable
        self.tries = 0
        self.duration_s = 0.0
        self.give_up_on: Any = None
        self._clock: Callable[[], float] = lambda: 0.0

    def now_ms(self) -> int:
        return self.now + round(self._clock() * 1000)

    @beginning_unchecked_histories()
    def deploy(self, function: Callable[[], Any]) -> AttemptOutcome:
        self.definition = Definition("t", function, JsonCodec())
        self.definition.is_durable = self.is_durable
        call = make_handler(self.definition)
        handler = Handler("t", call, "thread", "", reads_pages=True, give_up_on=self.give_up_on)
        history = [self.now, list(self.rows), None, self.tries] if self.rows else None
        context = Context(TASK_ID, "t", "q", 1, 0, 1, None, {}, None, self, remembered=history)
        if not is_async_callable(function):
            return invoke(handler, self.payload, context)

        async def run() -> AttemptOutcome:
            clock = trio.current_time if self.loop == "trio" else asyncio.get_running_loop().time
            started_s = clock()
            self._clock = lambda: clock() - started_s
            run_once = run_on_trio if self.loop == "trio" else run_on_asyncio
            outcome = await run_once(functools.partial(ainvoke, handler, self.payload, context))
            self.duration_s, self._clock = self._clock(), lambda: 0.0
            return outcome

        outcome: AttemptOutcome = run_in_virtual_time(self.loop, run)
        return outcome

    def completes(self, function: Callable[[], Any]) -> Any:
        kind, body = self.deploy(function)
        assert kind == COMPLETE, body
        return self.definition.decode_result(body[1], body[0])

    def fails(self, function: Callable[[], Any]) -> str:
        kind, body = self.deploy(function)
        assert kind == FAIL, body
        return str(body[0][1])

    def pauses(self, function: Callable[[], Any]) -> Divergence:
        kind, body = self.deploy(function)
        assert kind == PAUSE, body
        return Divergence(*body)

    def resolve(self, action: Action, divergence: Divergence) -> None:
        name = divergence.recorded if action is Action.SKIP else divergence.held[0]
        self.rows.append([self.now, encode_resolution(action, divergence.position, name, "operator")])


@step
async def work(name: str, seconds: float = 0, at: int = 0) -> str:
    await anyio.sleep(seconds)
    effects.append(name)
    return name


@step
async def audit(name: str) -> None:
    effects.append("audit")


@step
async def reference() -> str:
    effects.append("reference")
    return str(uuid.uuid4())


@step
async def flaky(name: str, seconds: float = 0) -> str:
    await anyio.sleep(seconds)
    effects.append(name)
    if effects.count(name) == 1:
        raise ConnectionError(name)
    return name


@step
async def slow_at_first() -> str:
    await anyio.sleep(0 if effects else 2)
    return "quote"


async def concurrently(*branches: Callable[[], Any]) -> None:
    async with anyio.create_task_group() as group:
        for branch in branches:
            group.start_soon(branch)


async def sell() -> str:
    await work("reserve")
    return await work("charge")
