"""A durable agent reuses stored model responses and tool results when its task is replayed."""

import asyncio
from collections import Counter
from typing import Any

import pytest

pytest.importorskip("pydantic_ai")

from pydantic_ai import Agent, BinaryContent, ModelRetry, ToolReturn
from pydantic_ai.models.test import TestModel

from tq import App, Retry
from tq.contrib.pydantic_ai import Steps
from tq.testing import memory_broker


class Model(TestModel):  # type: ignore[misc]
    """A fake model that records its requests."""

    def __init__(self, done: list[str]) -> None:
        super().__init__()
        self.done = done

    async def request(self, *args: Any) -> Any:
        self.done.append("model")
        return await super().request(*args)

    def request_stream(self, *args: Any) -> Any:
        self.done.append("model")
        return super().request_stream(*args)


def agent_of(done: list[str]) -> Agent[None, str]:
    agent = Agent(Model(done), capabilities=[Steps()])

    def weather(city: str) -> str:
        done.append("weather")
        if done.count("weather") == 1:
            raise ModelRetry("which city?")
        return "sun"

    async def picture() -> ToolReturn:
        done.append("picture")
        return ToolReturn("a cat", content=[BinaryContent(b"\xff", media_type="image/png")])

    agent.tool_plain(weather)
    agent.tool_plain(picture)
    return agent


@pytest.mark.parametrize("is_streamed", [False, True])
def test_requests_and_tool_calls_are_stored_as_steps(is_streamed: bool) -> None:
    app, done = App(), []  # type: ignore[var-annotated]
    agent = agent_of(done)

    @app.task(runtime="asyncio", retry=Retry(max_attempts=3, backoff_base=0.1))
    async def answer(question: str) -> str:
        if is_streamed:
            async with agent.run_stream(question) as stream:
                output = await stream.get_output()
        else:
            output = (await agent.run(question)).output
        done.append("answered")
        if done.count("answered") < 3:
            raise ConnectionError("the worker's disk is full")
        return str(output)

    with memory_broker() as broker:
        broker.use(app)
        broker.run(app)
        handle = answer.submit("How is it?")
        assert '"weather":"sun"' in handle.result()
        names = Counter(step.name for step in broker.client.steps(handle.id).steps)
        assert names == {"test:test": 3, "weather": 2, "picture": 1}
    assert done[-2:] == ["answered", "answered"]
    assert sorted(done) == ["answered"] * 3 + ["model"] * 3 + ["picture"] + ["weather"] * 2


def test_tool_can_wait_for_a_promise() -> None:
    app, done = App(), []  # type: ignore[var-annotated]
    allowed = app.promise("allowed", bool)
    agent = Agent(Model(done), capabilities=[Steps(waiting=["book"])])

    async def book(city: str) -> str:
        return "booked" if await allowed.task(f"To {city}?") else "refused"

    agent.tool_plain(book)

    @app.durable_task(runtime="asyncio")
    async def answer(question: str) -> str:
        return str((await agent.run(question)).output)

    with memory_broker() as broker:
        broker.use(app)
        broker.run(app)
        handle = answer.submit("Book it.")
        broker.advance(3600)
        (question,) = broker.client.list(type="allowed").tasks
        assert handle.status().state == "waiting"
        app.handle(question.id).complete(True)
        assert handle.result() == '{"book":"booked"}'
    assert done == ["model"] * 2


def test_streamed_text_reaches_subscribers() -> None:
    app = App()
    agent = Agent(TestModel(custom_output_text="The sun is shining."), capabilities=[Steps()])

    @app.durable_task(runtime="asyncio")
    async def answer() -> str:
        async with agent.run_stream("How is it?") as stream:
            return str(await stream.get_output())

    with memory_broker() as broker:
        broker.use(app)
        broker.run(app)
        assert "".join(answer.options(delay=1).submit().stream()) == "The sun is shining."


def test_agent_runs_normally_outside_a_task() -> None:
    done: list[str] = []
    agent = agent_of(done)
    assert '"weather":"sun"' in asyncio.run(agent.run("How is it?")).output
    assert done.count("model") == 3
