"""A human-in-the-loop agent that waits for approval before it runs a risky tool."""

import asyncio

from durable_tasks.fakes import MODEL, Call, Reply
from tq import App, step

app = App()
DAY = 24 * 3600

allowed = app.promise("allowed", bool, queue="support", expires_in=2 * DAY)


@step
async def ask_model(messages: list[str]) -> Reply:
    return await MODEL.chat(messages)


async def run_tool(call: Call) -> str:
    if call.risky and not await allowed.task(f"{call.name} {call.arguments}?"):
        return "the reviewer declined"
    return await step(MODEL.run)(call)


@app.durable_task
async def agent(question: str) -> str:
    messages = [question]
    while (reply := await ask_model(messages)).calls:
        messages += await asyncio.gather(*map(run_tool, reply.calls))
    return reply.text
