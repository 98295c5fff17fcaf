"""A human-in-the-loop agent that waits for approval before it runs a risky tool."""

from __future__ import annotations

import asyncio

from long_work.outside import MODEL, Call, Reply
from tq import App, step

app = App()
DAY = 24 * 3600

allowed = app.promise("allowed", bool, queue="support", expires_in=2 * DAY)


@step
async def think(messages: list[str]) -> Reply:
    return await MODEL.chat(messages)


async def use(call: Call) -> str:
    if call.risky and not await allowed.task(f"{call.name} {call.arguments}?"):
        return "a person said no"
    return await step(MODEL.run)(call)


@app.task(runtime="asyncio")
async def agent(question: str) -> str:
    messages = [question]
    while (reply := await think(messages)).calls:
        messages += await asyncio.gather(*map(use, reply.calls))
    return reply.text
