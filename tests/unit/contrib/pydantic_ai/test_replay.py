"""An agent repeats no stored call on replay, also after a deploy, under both task decorators."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

pytest.importorskip("pydantic_ai")

from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    BinaryContent,
    CombinedToolset,
    DeferredToolRequests,
    DeferredToolResults,
    FunctionToolset,
    ModelRetry,
    RunContext,
    TextOutput,
)
from pydantic_ai.capabilities import AbstractCapability, ModelFallback
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from structlog.testing import capture_logs

from tq import App, Retry, TaskFailed, current, sleep, step
from tq.contrib.pydantic_ai import Steps
from tq.testing import crash_at_each_step, memory_broker

pytestmark = pytest.mark.usefixtures("unchecked_histories")  # The plain tasks stand for those of earlier releases.

Program = Callable[[bool], Awaitable[Any]]
"""Runs agents. Its argument is whether the task is being replayed, which stands for a deploy."""


class Order(BaseModel):
    item: str


class Harness:
    """Runs a program in a task, suspends the task, and replays it."""

    def __init__(self, decorator: str) -> None:
        self.is_durable = decorator == "durable_task"
        self.app = App()
        self.task = getattr(self.app, decorator)(runtime="asyncio", retry=Retry(max_attempts=3, backoff_base=0.1))
        self.calls: Counter[str] = Counter()

    def model(self, *turns: str | list[str], name: str = "scripted") -> FunctionModel:
        """Return a model whose responses call the listed tools, or contain the given text."""

        async def respond(messages: list[Any], _info: Any) -> ModelResponse:
            self.calls["model"] += 1
            turn = turns[sum(isinstance(message, ModelResponse) for message in messages)]
            return ModelResponse([TextPart(turn)] if isinstance(turn, str) else [ToolCallPart(n, {}) for n in turn])

        return FunctionModel(respond, model_name=name)

    async def pay(self) -> str:
        self.calls["pay"] += 1
        return "receipt"

    def replay(self, program: Program) -> Any:
        """Return the program's result, after checking that the replay returned the same."""
        results: list[Any] = []

        async def run_program() -> None:
            results.append(await program(bool(results)))
            await sleep(3600)

        task = self.task(run_program)
        with memory_broker() as broker:
            broker.use(self.app)
            broker.run(self.app)
            task.submit().result(timeout=4000)
        first, replayed = results
        assert replayed == first
        return first


@pytest.fixture(params=["task", "durable_task"])
def harness(request: pytest.FixtureRequest) -> Harness:
    return Harness(request.param)


@pytest.mark.parametrize("change", ["instructions", "model", "prompt with a key"])
def test_agent_replays_after_a_deploy(harness: Harness, change: str) -> None:
    async def program(is_deployed: bool) -> Any:
        edits = {change: " v2"} if is_deployed else {}
        agent = Agent(
            harness.model(["pay"], "paid", name="scripted" + edits.get("model", "")),
            instructions="Be polite." + edits.get("instructions", ""),
            tools=[harness.pay],
            capabilities=[Steps(key=(lambda ctx: ctx.deps) if "key" in change else None)],
        )
        return (await agent.run("Refund" + edits.get("prompt with a key", ""), deps="order-17")).output

    assert harness.replay(program) == "paid"
    assert harness.calls == {"model": 2, "pay": 1}


def test_retried_request_with_dynamic_instructions_logs_no_warning() -> None:
    async def respond(_messages: list[Any], _info: Any) -> ModelResponse:
        if current().attempt == 1:
            raise ModelHTTPError(503, "scripted")
        return ModelResponse([TextPart("paid")])

    async def program(_is_deployed: bool) -> Any:
        agent = Agent(FunctionModel(respond), instructions=f"It is {current().attempt} pm.", capabilities=[Steps()])
        return (await agent.run("Refund")).output

    with capture_logs() as logs:
        assert Harness("durable_task").replay(program) == "paid"
    assert [entry for entry in logs if "step" in entry] == []


def test_edited_prompt_needs_one_resolution() -> None:
    harness, prompts = Harness("durable_task"), ["Refund"]
    agent = Agent(harness.model(["pay"], ["pay"], "paid"), tools=[harness.pay], capabilities=[Steps()])

    async def refund() -> str:
        result = await agent.run(prompts[-1])
        await sleep(60)
        return result.output

    task = harness.task(refund)
    with memory_broker() as broker:
        broker.run(harness.app)
        handle = task.submit()
        broker.advance(30)
        prompts.append("Refund, please")
        broker.advance(45)
        assert handle.status().divergence is not None
        broker.client.resolve(handle.id, "use-recorded")
        assert handle.result(timeout=60) == "paid"
    assert harness.calls == {"model": 3, "pay": 2}


@pytest.mark.parametrize("tools", [["ask"], ["ask", "poll"]])
def test_suspended_agent_warns_only_about_its_own_tools(tools: list[str]) -> None:
    harness = Harness("durable_task")

    async def ask() -> None:
        await sleep(60)

    async def poll() -> None:
        await asyncio.sleep(30)

    agent = Agent(harness.model(tools, "done"), tools=[ask, poll], capabilities=[Steps(waiting=["ask", "poll"])])

    async def program(_is_replay: bool) -> Any:
        return (await agent.run("Refund")).output

    with capture_logs() as logs:
        assert harness.replay(program) == "done"
    interrupted = {entry["function"].rpartition(".")[2] for entry in logs if "function" in entry}
    assert interrupted == set(tools) - {"ask"}


def test_agent_replays_after_a_model_fallback(harness: Harness) -> None:
    async def unavailable(_messages: Any, _info: Any) -> ModelResponse:
        harness.calls["unavailable"] += 1
        raise ModelHTTPError(503, "unavailable")

    fallback = ModelFallback(harness.model(["pay"], "paid"))
    agent = Agent(FunctionModel(unavailable), tools=[harness.pay], capabilities=[Steps(), fallback])

    async def program(_is_replay: bool) -> Any:
        return (await agent.run("Refund")).output

    assert harness.replay(program) == "paid"
    assert harness.calls == {"unavailable": 2, "model": 2, "pay": 1}


def test_model_and_toolsets_can_be_chosen_per_run(harness: Harness) -> None:
    agent = Agent(toolsets=[lambda _ctx: FunctionToolset([harness.pay]).prefixed("dynamic")], capabilities=[Steps()])

    async def program(_is_replay: bool) -> Any:
        model = harness.model(["pay", "dynamic_pay"], "paid")
        return (await agent.run("Refund", model=model, toolsets=[FunctionToolset([harness.pay])])).output

    assert harness.replay(program) == "paid"
    assert harness.calls == {"model": 2, "pay": 2}


@pytest.mark.parametrize("is_created_by_function", [False, True])
def test_capability_can_be_added_per_run(harness: Harness, is_created_by_function: bool) -> None:
    agent = Agent(harness.model(["pay"], "paid"), tools=[harness.pay])
    capability = (lambda _ctx: Steps()) if is_created_by_function else Steps()

    async def program(_is_replay: bool) -> Any:
        return (await agent.run("Refund", capabilities=[capability])).output

    assert harness.replay(program) == "paid"
    assert harness.calls == {"model": 2, "pay": 1}


def test_tool_added_by_a_later_capability_is_a_step(harness: Harness) -> None:
    class Payments(AbstractCapability[None]):  # type: ignore[misc]
        def get_wrapper_toolset(self, toolset: Any) -> Any:
            return CombinedToolset([toolset, FunctionToolset([harness.pay])])

    agent = Agent(harness.model(["pay"], "paid"), capabilities=[Steps(), Payments()])

    async def program(_is_replay: bool) -> Any:
        return (await agent.run("Refund")).output

    assert harness.replay(program) == "paid"
    assert harness.calls == {"model": 2, "pay": 1}


def test_deferred_approval_is_replayed(harness: Harness) -> None:
    async def transfer(ctx: RunContext[None]) -> str:
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        return await harness.pay()

    model = harness.model(["transfer"], "paid")
    agent = Agent(model, tools=[transfer], output_type=[str, DeferredToolRequests], capabilities=[Steps()])

    async def program(_is_replay: bool) -> Any:
        first_run = await agent.run("Refund")
        approvals = DeferredToolResults(approvals={call.tool_call_id: True for call in first_run.output.approvals})
        return (await agent.run(message_history=first_run.all_messages(), deferred_tool_results=approvals)).output

    assert harness.replay(program) == "paid"
    assert harness.calls == {"model": 2, "pay": 1}


def test_enqueued_message_is_replayed(harness: Harness) -> None:
    async def look(ctx: RunContext[None]) -> str:
        harness.calls["look"] += 1
        ctx.enqueue("Hurry.")
        return "unpaid"

    agent = Agent(harness.model(["look"], ["pay"], "paid"), tools=[look, harness.pay], capabilities=[Steps()])

    async def program(_is_replay: bool) -> Any:
        messages = (await agent.run("Refund")).all_messages()
        return [part.content for message in messages for part in message.parts if part.part_kind == "user-prompt"]

    assert harness.replay(program) == ["Refund", "Hurry."]
    assert harness.calls == {"model": 3, "look": 1, "pay": 1}


def test_binary_results_reach_the_model_unchanged(harness: Harness) -> None:
    async def sign() -> dict[str, bytes]:
        return {"signature": b"\xff\x00", "text": b"abc"}

    async def raw() -> bytes:
        return b"\xfe"

    async def picture() -> BinaryContent:
        return BinaryContent(b"\xff\xd8", media_type="image/jpeg")

    async def run(*capabilities: Steps) -> Any:
        model = harness.model(["sign", "raw", "picture"], "done")
        result = await Agent(model, tools=[sign, raw, picture], capabilities=capabilities).run("Sign")
        parts = result.all_messages()[2].parts
        return [(part.model_response_str(), [file.data for file in part.files]) for part in parts]

    assert harness.replay(lambda _is_replay: run(Steps())) == asyncio.run(run())


def test_usage_of_concurrent_delegates_is_counted_once(harness: Harness) -> None:
    delegate = Agent(harness.model("found"), capabilities=[Steps()])

    async def ask(ctx: RunContext[None]) -> str:
        await asyncio.sleep(0)
        return str((await delegate.run("Search", usage=ctx.usage)).output)

    async def conclude(ctx: RunContext[None], text: str) -> str:
        return await ask(ctx)

    async def run(*capabilities: Steps) -> Any:
        model = harness.model(["ask", "ask"], "done")
        agent = Agent(model, tools=[ask], output_type=TextOutput(conclude), capabilities=capabilities)
        usage = (await agent.run("Research")).usage
        return usage.requests, usage.tool_calls, usage.input_tokens, usage.output_tokens

    assert harness.replay(lambda _is_replay: run(Steps())) == asyncio.run(run())


def test_concurrent_agents_keep_their_results_when_reordered(harness: Harness) -> None:
    async def respond(messages: list[Any], _info: Any) -> ModelResponse:
        harness.calls["model"] += 1
        if len(messages) == 1:
            prompt = messages[0].parts[0].content
            return ModelResponse([ToolCallPart("echo", {"text": prompt}, "call_0" if harness.is_durable else prompt)])
        return ModelResponse([TextPart(messages[-1].parts[0].content)])

    async def echo(text: str) -> str:
        harness.calls[text] += 1
        return text

    async def program(is_deployed: bool) -> Any:
        agent = Agent(FunctionModel(respond), instructions=str(is_deployed), tools=[echo], capabilities=[Steps()])
        prompts = ["b", "a"] if is_deployed else ["a", "b"]
        results = await asyncio.gather(*(agent.run(prompt) for prompt in prompts))
        return {prompt: result.output for prompt, result in zip(prompts, results, strict=True)}

    assert harness.replay(program) == {"a": "a", "b": "b"}
    assert harness.calls == {"model": 4, "a": 1, "b": 1}


@pytest.mark.parametrize("takes_text", [False, True])
def test_output_function_and_its_retry_are_replayed(harness: Harness, takes_text: bool) -> None:
    async def place_order(item: str = "tea") -> list[Order]:
        harness.calls["order"] += 1
        if harness.calls["order"] == 1:
            raise ModelRetry("out of stock")
        return [Order(item=item)]

    turn = "tea" if takes_text else ["final_result"]
    output_type = TextOutput(place_order) if takes_text else place_order
    agent = Agent(harness.model(turn, turn), output_type=output_type, capabilities=[Steps()])

    async def program(_is_replay: bool) -> Any:
        return (await agent.run("Buy")).output

    assert harness.replay(program) == [Order(item="tea")]
    assert harness.calls == {"model": 2, "order": 2}


def test_message_enqueued_by_an_output_function_is_replayed(harness: Harness) -> None:
    async def conclude(ctx: RunContext[None], text: str) -> str:
        harness.calls["conclude"] += 1
        if text == "draft":
            ctx.enqueue("Check it.")
        return text

    agent = Agent(harness.model("draft", "final"), output_type=TextOutput(conclude), capabilities=[Steps()])

    async def program(_is_replay: bool) -> Any:
        return (await agent.run("Write")).output

    assert harness.replay(program) == "final"
    assert harness.calls == {"model": 2, "conclude": 2}


def test_retry_after_invalid_output_is_replayed(harness: Harness) -> None:
    async def respond(messages: list[Any], _info: Any) -> ModelResponse:
        harness.calls["model"] += 1
        turns: list[Any] = [("pay", {}), ("final_result", {"item": [1]}), ("final_result", {"item": "tea"})]
        return ModelResponse([ToolCallPart(*turns[len(messages) // 2])])

    agent = Agent(FunctionModel(respond), tools=[harness.pay], output_type=Order, capabilities=[Steps()])

    async def program(_is_replay: bool) -> Any:
        return (await agent.run("Buy")).output

    assert harness.replay(program) == Order(item="tea")
    assert harness.calls == {"model": 3, "pay": 1}


def test_output_function_can_have_its_own_steps_and_waits(harness: Harness) -> None:
    async def hand_off(text: str) -> str:
        receipt = await step(key="pay")(harness.pay)()
        await sleep(60)
        return receipt

    steps = Steps(waiting=["hand_off"] if harness.is_durable else [])
    agent = Agent(harness.model("go"), output_type=TextOutput(hand_off), capabilities=[steps])

    async def program(_is_replay: bool) -> Any:
        return (await agent.run("Buy")).output

    assert harness.replay(program) == "receipt"
    assert harness.calls == {"model": 1, "pay": 1}


def test_unserializable_output_fails_only_a_durable_task(harness: Harness) -> None:
    connection = object()

    async def connect(text: str) -> object:
        return connection

    agent = Agent(harness.model("go"), output_type=TextOutput(connect), capabilities=[Steps()])

    async def program(_is_replay: bool) -> Any:
        return (await agent.run("Connect")).output

    if harness.is_durable:
        with pytest.raises(TaskFailed, match="connect"):
            harness.replay(program)
    else:
        assert harness.replay(program) is connection


@pytest.mark.parametrize("error", [ConnectionError("down"), ModelRetry("down")])
def test_failing_tool_lets_a_concurrent_tool_finish(harness: Harness, error: Exception) -> None:
    async def program(_is_replay: bool) -> Any:
        is_paying = asyncio.Event()

        async def weather() -> str:
            await is_paying.wait()
            raise error

        async def pay() -> str:
            harness.calls["sent"] += 1
            is_paying.set()
            await asyncio.sleep(1)
            harness.calls["confirmed"] += 1
            return "paid"

        model = harness.model(["weather", "pay"], "done")
        agent = Agent(model, tools=[weather, pay], retries=0, capabilities=[Steps()])
        try:
            await agent.run("Book")
        except Exception as failure:  # noqa: BLE001
            return type(failure)

    assert harness.replay(program) is not None
    assert harness.calls == {"model": 1, "sent": 1, "confirmed": 1}


def test_agent_survives_a_crash_at_each_step(harness: Harness) -> None:
    async def confirm(text: str) -> str:
        return text.upper()

    model = harness.model(["pay", "pay"], "paid")
    agent = Agent(model, tools=[harness.pay], output_type=TextOutput(confirm), capabilities=[Steps()])

    async def refund() -> str:
        return str((await agent.run("Refund")).output)

    crash_at_each_step(harness.task(refund))


def test_tool_has_a_step_id_but_is_durable_only_in_a_task(harness: Harness) -> None:
    async def identify(ctx: RunContext[None]) -> bool:
        assert current().step_id
        return bool(ctx.durability.active)

    async def program(_is_replay: bool) -> Any:
        agent = Agent(harness.model(["identify"], "done"), tools=[identify], capabilities=[Steps()])
        return (await agent.run("Who?")).all_messages()[2].parts[0].content

    assert asyncio.run(program(False)) is False
    assert harness.replay(program) is True
