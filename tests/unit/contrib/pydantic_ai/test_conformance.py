"""Pydantic AI's conformance suite for durable execution engines, run against the in-memory broker."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import ClassVar

import pytest
import trio

pytest.importorskip("pydantic_ai")

from pydantic_ai import Agent
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun, Support

from tq import App, step
from tq.contrib.pydantic_ai import Steps
from tq.testing import memory_broker


@step
async def finish() -> None:
    """Mark the end of the agent's history, so that running the task again from here replays all of it."""


class Engine:
    """Runs an agent in a durable task, and recovers it by running the task again with a prefix of its history.

    The broker has its own thread, because the suite's tests are already running on an event loop.
    """

    name = "tq"

    def __init__(self, thread: ThreadPoolExecutor, stack: ExitStack) -> None:
        self._thread = thread
        self._stack = stack
        self._output: str | BaseException = ""

    def durability(self) -> Steps:
        return Steps()

    async def run(self, agent: Agent[None, str], prompt: str) -> EngineRun:
        return await trio.to_thread.run_sync(self._thread.submit(self._run, agent, prompt).result)

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        return await trio.to_thread.run_sync(self._thread.submit(self._recover, run.id, after).result)

    def _run(self, agent: Agent[None, str], prompt: str) -> EngineRun:
        self._app = app = App(runtime="trio")

        @app.durable_task(runtime="asyncio")
        async def answer() -> None:
            try:
                self._output = (await agent.run(prompt)).output
            except Exception as error:  # noqa: BLE001  # The suite checks the error.
                self._output = error
            await finish()

        self._broker = broker = self._stack.enter_context(memory_broker())
        broker.use(app)
        broker.run(app)
        return self._wait(answer.submit().id)

    def _recover(self, id: str, after: int | None) -> EngineRun:
        client = self._broker.client
        stored = [info for info in client.steps(id).steps if info.outcome != "failed"]
        self._output = ""
        return self._wait(client.run_again(id, stored[-1 if after is None else after].key).id)

    def _wait(self, id: str) -> EngineRun:
        self._app.handle(id).result(timeout=600)
        steps = self._broker.client.steps(id).steps[:-1]
        units = [info.name for info in steps if info.outcome != "failed"]
        return EngineRun(id, self._output, units, failed=[info.name for info in steps if info.outcome == "failed"])


class TestConformance(DurableEngineSuite):  # type: ignore[misc]
    support: ClassVar[dict[str, Support]] = {
        "Timers": Support("refused", "its timers live in one process", match="does not support durable execution")
    }

    @pytest.fixture
    def engine(self) -> Iterator[Engine]:
        stack = ExitStack()
        with ThreadPoolExecutor(1) as thread:
            yield Engine(thread, stack)
            thread.submit(stack.close).result()

    @pytest.fixture
    def anyio_backend(self) -> str:
        return "trio"
