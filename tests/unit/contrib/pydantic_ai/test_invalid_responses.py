"""A retry requests a new response if an invalid one made the agent fail, and repeats no other work."""

from typing import Any

import pytest

pytest.importorskip("pydantic_ai")

from pydantic_ai import Agent, ModelRetry, UnexpectedModelBehavior
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tq import App, Retry, sleep
from tq.contrib.pydantic_ai import Steps
from tq.testing import memory_broker

pytestmark = [
    pytest.mark.usefixtures("unchecked_histories"),
    pytest.mark.parametrize("decorator", ["task", "durable_task"]),
]


def run(decorator: str, responses: list[str], *, is_handled: bool = False) -> tuple[Any, str, list[str]]:
    """Run an agent whose model gives these responses. Return the task, its explanation, and the calls that ran."""
    app, calls, remaining = App(), [], iter(responses)

    async def model(_messages: Any, _info: Any) -> Any:
        calls.append(text := next(remaining))
        return ModelResponse([ToolCallPart(text, {}) if text in ("pay", "refuse") else TextPart(text)])

    async def pay() -> str:
        calls.append("paid")
        return "paid"

    async def refuse() -> str:
        raise ModelRetry("no")

    async def check(text: str) -> str:
        if text == "bad":
            raise ModelRetry("try again")
        return text

    agent = Agent(FunctionModel(model), name="writer", tools=[pay, refuse], capabilities=[Steps()])
    agent.output_validator(check)

    async def write() -> str:
        try:
            return str((await agent.run("Write")).output)
        except UnexpectedModelBehavior:
            if not is_handled:
                raise
        await sleep(60)
        raise ConnectionError

    task = getattr(app, decorator)(name="write", runtime="asyncio", retry=Retry(max_attempts=3))(write)
    with memory_broker() as broker:
        broker.run(app)
        handle = task.submit()
        broker.advance(600)
        return handle.status(), handle.explain().why, calls


def test_retry_replaces_only_the_last_response(decorator: str) -> None:
    task, _why, calls = run(decorator, ["pay", "bad", "bad", "bad", "good"])
    assert (task.result, calls) == (b'"good"', ["pay", "paid", "bad", "bad", "bad", "good"])


def test_replacing_a_response_does_not_reset_the_attempts(decorator: str) -> None:
    task, _why, calls = run(decorator, ["bad"] * 10)
    assert (task.state, len(calls)) == ("dead", 4)


def test_handled_rejection_is_replayed(decorator: str) -> None:
    task, _why, calls = run(decorator, ["bad", "bad", "good"], is_handled=True)
    assert (task.error[0], calls) == ("ConnectionError", ["bad", "bad"])


def test_response_that_started_a_tool_is_kept_and_explained(decorator: str) -> None:
    task, why, calls = run(decorator, ["refuse", "refuse", "good"])
    assert (task.state, calls) == ("dead", ["refuse", "refuse"])
    assert "run-again" in why
