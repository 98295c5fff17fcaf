"""The documented handling of 429 responses and usage, for Anthropic's SDK and for Pydantic AI."""

import asyncio
import json
import os
import sys
from importlib import import_module

import pytest

from tests.integration.cluster.pages import blocks
from tests.integration.cluster.processes import ROOT, Sandbox
from tq import Client, Retry
from tq.testing import memory_broker

ONCE = Retry(max_attempts=1)
MESSAGE = {"content": [{"type": "text", "text": "Hi"}], "usage": {"input_tokens": 7_000, "output_tokens": 150_000}}
TEXT = {"role": "assistant", "content": "Hi"}
COMPLETION = {
    "id": "1",
    "object": "chat.completion",
    "created": 1,
    "model": "local",
    "choices": [{"index": 0, "finish_reason": "stop", "message": TEXT, "delta": TEXT}],
    "usage": {"prompt_tokens": 7_000, "completion_tokens": 150_000, "total_tokens": 157_000},
}


PAGE = ROOT / "docs" / "integrations" / "pydantic-ai.md"
RECIPE = next(code for _, code in blocks(PAGE) if code.startswith("# metered.py"))
BLOCKING_TASK = """
from openai import AsyncOpenAI
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

@app.durable_task(name="ask")
def ask(is_streamed: bool) -> str:
    agent = create_agent(OpenAIChatModel("local", provider=OpenAIProvider(openai_client=AsyncOpenAI(max_retries=0))))
    if not is_streamed:
        return agent.run_sync("Hello").output
    with agent.run_stream_sync("Hello") as stream:
        return stream.get_output()
"""


def reject_first_request(serve, body, retry_after, clock):
    """Serve one 429 response and then ``body``. Return the list that receives the time of each request."""
    times = []

    def respond(environ, start_response):
        request = json.loads(environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"])))
        times.append(clock())
        if len(times) == 1:
            start_response("429 Too Many Requests", [("Retry-After", retry_after)])
            return [b"{}"]
        if request.get("stream"):
            start_response("200 OK", [("Content-Type", "text/event-stream")])
            return [f"data: {json.dumps(body | {'object': 'chat.completion.chunk'})}\n\ndata: [DONE]\n\n".encode()]
        start_response("200 OK", [("Content-Type", "application/json")])
        return [json.dumps(body).encode()]

    serve(respond)
    return times


def check_recipe(serve, app, task, body):
    """Check that a 429 response delays the call by its header, and that the reported usage delays the next call."""
    with memory_broker() as broker:
        times = reject_first_request(serve, body, "30", lambda: broker.now.timestamp())
        broker.run(app)
        assert [task.submit().result() for _ in range(2)] == ["Hi", "Hi"]
    rejected, first, second = times
    assert first - rejected >= 30
    assert second - first >= 45  # 157,000 tokens take 50 seconds at 190,000 per minute.


def test_anthropic_step(serve, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "docs" / "examples" / "documents")
    recipe, tasks = import_module("documents.claude"), import_module("documents.tasks")
    for name in [name for name in sys.modules if name.partition(".")[0] == "documents"]:
        del sys.modules[name]

    @tasks.app.durable_task(retry=ONCE)
    def ask() -> str:
        return recipe.summarize("Hello")

    with recipe.claude:
        check_recipe(serve, tasks.app, ask, MESSAGE)


async def run(agent):
    return (await agent.run("Hello")).output


async def run_with_handler(agent):
    async def handle(_ctx, events):
        async for _event in events:
            pass

    return (await agent.run("Hello", event_stream_handler=handle)).output


async def run_stream(agent):
    async with agent.run_stream("Hello") as stream:
        return await stream.get_output()


async def run_stream_events(agent):
    async with agent.run_stream_events("Hello") as events:
        return [event async for event in events][-1].result.output


async def iterate(agent):
    async with agent.iter("Hello") as nodes:
        async for _node in nodes:
            pass
    return nodes.result.output


@pytest.mark.parametrize("way", [run, run_with_handler, run_stream, run_stream_events, iterate])
def test_pydantic_ai_agent(serve, way):
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    recipe = {"__name__": __name__}
    exec(RECIPE, recipe)
    provider = OpenAIProvider(openai_client=import_module("openai").AsyncOpenAI(max_retries=0))
    app, agent = recipe["app"], recipe["create_agent"](OpenAIChatModel("local", provider=provider))

    @app.durable_task(retry=ONCE, runtime="asyncio")
    async def ask() -> str:
        return await way(agent)

    check_recipe(serve, app, ask, COMPLETION)


@pytest.mark.parametrize("is_streamed", [False, True])
def test_blocking_agent_in_virtual_time(serve, is_streamed):
    recipe = {"__name__": __name__}
    exec(RECIPE + BLOCKING_TASK.replace("is_streamed: bool", f"is_streamed: bool = {is_streamed}"), recipe)
    with asyncio.Runner():  # This closes the loop that the agent uses.
        check_recipe(serve, recipe["app"], recipe["ask"], COMPLETION)


def test_pydantic_ai_agent_in_a_blocking_task(serve):
    with Sandbox("tq-agent-") as sandbox:
        broker = sandbox.broker({"limits": {"disk_free_min_bytes": 0}})
        broker.start_ready()
        source = RECIPE.replace('rate="190000/m"', 'quota="1000000/d"')  # A quota shows the exact usage.
        (sandbox.folder / "metered.py").write_text(source + BLOCKING_TASK)
        environ = {name: os.environ[name] for name in ("OPENAI_BASE_URL", "OPENAI_API_KEY")}
        worker = sandbox.worker(broker, "metered", path=[sandbox.folder], environ=environ)
        worker.start()
        with Client(broker.address) as client:
            for is_streamed in (False, True):
                requests = reject_first_request(serve, COMPLETION, "1", lambda: 0)
                payload = json.dumps({"is_streamed": is_streamed}).encode()
                task = client.wait(client.submit("ask", payload, content_type="application/json").id, timeout=90)
                assert (task.result, task.attempt, len(requests)) == (b'"Hi"', 1, 2), worker.tail()
            assert client.limits("llm.tokens")[0].used == 2 * 157_000
