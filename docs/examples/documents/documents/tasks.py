"""Summarizes and embeds the documents of many tenants, within the provider's limits."""

from __future__ import annotations

from documents.provider import Provider, TooManyRequests
from tq import App, Priority, Snooze, TaskHandle, step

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


@app.durable_task(limits=[daily.per(lambda tenant: tenant)], fair_key=lambda tenant: tenant)
def index(tenant: str, text: str, priority: int) -> str:
    return summarize(text)


def submit(tenant: str, text: str, *, is_paid: bool) -> TaskHandle[str]:
    priority = Priority.HIGH if is_paid else Priority.LOW
    return index.options(priority=priority).submit(tenant, text, priority)


def has_quota(tenant: str) -> bool:
    (limit,) = app.client.limits(daily.name, key=tenant)
    return limit.keys[0].is_open
