"""Named limits on the model requests of an agent."""

import asyncio

import pytest

pytest.importorskip("pydantic_ai")

from pydantic_ai import Agent
from pydantic_ai.models.test import TestModel
from pydantic_ai.models.wrapper import WrapperModel

from tests.unit.app.starts import Starts
from tq import App, Retry, Snooze
from tq.contrib.pydantic_ai import Steps
from tq.testing import memory_broker


@pytest.mark.parametrize("is_blocking", [False, True])
def test_model_requests_are_charged_corrected_and_paused(is_blocking):
    app, tool_calls = App(), []
    tokens = app.limit("tokens", rate="3600/h burst 1")

    class Metered(WrapperModel):
        async def request(self, *args):
            starts.note()
            if len(starts) == 1:
                raise Snooze(30, pause=tokens)
            tokens.used(100)
            return await super().request(*args)

    limit = tokens.cost(lambda messages: 10 * len(messages)).per(lambda ctx: ctx.deps)
    agent = Agent(Metered(TestModel()), deps_type=str, capabilities=[Steps(limits=[limit])])

    @agent.tool_plain
    async def weather() -> str:
        tool_calls.append("weather")
        return "sun"

    @app.durable_task(runtime="asyncio", retry=Retry(max_attempts=1))
    async def ask(tenant: str) -> str:
        return (await agent.run("weather?", deps=tenant)).output

    @app.durable_task(retry=Retry(max_attempts=1))
    def ask_blocking(tenant: str) -> str:
        with asyncio.Runner():  # This closes the loop that `run_sync` uses.
            return agent.run_sync("weather?", deps=tenant).output

    with memory_broker() as broker:
        starts = Starts(broker)
        worker = broker.run(app)
        handle = (ask_blocking if is_blocking else ask).submit("ana")
        broker.advance(60)
        assert worker.running == []
        assert "sun" in handle.result()
    assert (starts.gaps, tool_calls) == ([30, 100], ["weather"])
