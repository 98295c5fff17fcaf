"""A Pydantic AI agent for workers of all versions since 0.3.0. It waits for an approval after its other calls.

Each model request and effect appends a line to a ledger in the worker's directory, so a repeated step is visible.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from pydantic_ai import Agent, BinaryContent, ModelRetry, TextOutput, ToolReturn
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from tq import App, sleep, step
from tq.contrib.pydantic_ai import Steps

TURNS = [["look", "picture", "flaky"], ["pay"], ["book"]]

app = App()
approved = app.promise("approved", bool)


def record(effect: str) -> None:
    with open("ledger.txt", "a") as ledger:
        ledger.write(f"{effect}\n")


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


@app.task(name="answer", runtime="asyncio")
async def answer(is_streamed: bool) -> str:
    if is_streamed:
        async with agent.run_stream("Book it.") as response:
            output = await response.get_output()
    else:
        output = (await agent.run("Book it.")).output
    await audit()
    await sleep(0.01)
    await approved.task()
    return str(output)
