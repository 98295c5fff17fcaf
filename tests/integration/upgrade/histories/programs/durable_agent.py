"""A Pydantic AI agent that waits for an approval after its other calls. Releases from 0.3.0 on can run it."""

from collections.abc import AsyncIterator
from typing import Any

import ledger
from pydantic_ai import Agent, BinaryContent, ModelRetry, TextOutput, ToolReturn
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from tq import App, current, sleep, step
from tq.contrib.pydantic_ai import Steps

TURNS = [["look", "picture", "flaky"], ["pay"], ["book"]]

app = App()
approved = app.promise("approved", bool)


def record(effect: str) -> None:
    ledger.record(current().id, effect)


def next_tools(messages: list[Any]) -> list[str]:
    turn = sum(isinstance(message, ModelResponse) for message in messages)
    record(f"model{turn}")
    return TURNS[turn] if turn < len(TURNS) else []


async def respond(messages: list[Any], _info: Any) -> ModelResponse:
    return ModelResponse([ToolCallPart(name, {}) for name in next_tools(messages)] or [TextPart("done")])


async def stream(messages: list[Any], _info: Any) -> AsyncIterator[Any]:
    yield {index: DeltaToolCall(name, "{}") for index, name in enumerate(next_tools(messages))} or "done"


async def look() -> dict[str, int]:
    record("look")
    return {"cents": 4200}


async def picture() -> ToolReturn:
    record("picture")
    return ToolReturn("a receipt", content=[BinaryContent(b"\xff", media_type="image/png")])


async def flaky() -> str:
    record("flaky")
    raise ModelRetry("try something else")


def pay() -> str:
    record("pay")
    return "paid"


@step
async def reserve() -> None:
    record("reserve")


async def book() -> str:
    await reserve()
    return "booked"


@step
async def notify() -> None:
    record("notify")


@step
async def audit() -> None:
    record("audit")


async def conclude(text: str) -> str:
    await notify()
    return text


agent = Agent(
    FunctionModel(respond, stream_function=stream),
    instructions="Be polite.",
    tools=[look, picture, flaky, pay, book],
    output_type=TextOutput(conclude),
    capabilities=[Steps(waiting=["book"])],
)


async def answer(is_streamed: bool) -> str:
    if is_streamed:
        async with agent.run_stream("Book it.") as response:
            output = await response.get_output()
    else:
        output = (await agent.run("Book it.")).output
    await audit()
    await sleep(0.01)
    await approved.task(key="k")
    return str(output)


app.task(name="plain", runtime="asyncio")(answer)
if hasattr(app, "durable_task"):
    app.durable_task(name="durable", runtime="asyncio")(answer)
