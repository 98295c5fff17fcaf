"""Summarizes and embeds the documents of many tenants, within the provider's limits."""

from __future__ import annotations

from dataclasses import dataclass

from documents.provider import Provider, TooManyRequests
from tq import App, Fatal, Priority, Snooze, TaskHandle, group, step

app = App()
llm = Provider()  # allows 600 requests and 200,000 tokens per minute

requests = app.limit("llm.requests", rate="570/m")  # 95% of the provider's limits
tokens = app.limit("llm.tokens", rate="190000/m")
daily = app.limit("tenant.daily", quota="100/d")


@step(limits=[requests, tokens.cost(lambda text: len(text) / 4 + 200)])
def summarize(text: str) -> str:
    try:
        reply = llm.complete(text)
    except TooManyRequests as error:
        raise Snooze(error.retry_after, pause=requests) from error
    tokens.used(reply.total_tokens)
    return reply.text


@app.batch_task(size=64, wait=2, limits=[requests, tokens.cost(lambda item: len(item) / 4)])
def embed(texts: list[str]) -> list[list[float] | Exception]:
    try:
        reply = llm.embed(texts)
    except TooManyRequests as error:
        raise Snooze(error.retry_after, pause=requests) from error
    tokens.used(reply.total_tokens)
    return [Fatal("the provider rejected this text") if vector is None else vector for vector in reply.vectors]


@dataclass
class Indexed:
    summary: str
    vectors: list[list[float]]


@app.durable_task(limits=[daily.per(lambda tenant: tenant)], fair_key=lambda tenant: tenant)
def index(tenant: str, text: str, priority: int) -> Indexed:
    summary = summarize(text)
    embed_chunk = embed.options(priority=priority, fair_key=tenant)  # child tasks inherit no options
    vectors = group(embed_chunk.task(chunk) for chunk in text.split("\n\n")).result()
    return Indexed(summary, vectors)


def submit(tenant: str, text: str, *, is_paid: bool) -> TaskHandle[Indexed]:
    priority = Priority.HIGH if is_paid else Priority.LOW
    return index.options(priority=priority).submit(tenant, text, priority)


def has_quota(tenant: str) -> bool:
    (limit,) = app.client.limits(daily.name, key=tenant)
    return limit.keys[0].is_open
