"""Summarizes and embeds the documents of many tenants, within the provider's limits."""

from dataclasses import dataclass

import openai

from documents.vectors import save_vectors
from tq import App, Fatal, Priority, RemoteError, Snooze, TaskHandle, group, step

app = App()
llm = openai.OpenAI(max_retries=0)  # allows 600 requests and 200,000 tokens per minute

requests = app.limit("llm.requests", rate="570/m")  # 95% of the provider's limits
tokens = app.limit("llm.tokens", rate="190000/m")
daily = app.limit("tenant.daily", quota="100/d")


@step(limits=[requests, tokens.cost(lambda text: len(text) / 4 + 200)])
def summarize(text: str) -> str:
    try:
        reply = llm.chat.completions.create(
            model="gpt-6.1-sol", messages=[{"role": "user", "content": f"Summarize: {text}"}]
        )
    except openai.RateLimitError as error:
        raise Snooze(error.response.headers.get("retry-after"), pause=requests) from error
    tokens.used(reply.usage.total_tokens if reply.usage else None)
    return reply.choices[0].message.content or ""


@app.batch_task(size=64, wait=2, limits=[requests, tokens.cost(lambda item: len(item) / 4)])
def embed(texts: list[str]) -> list[str]:
    try:
        reply = llm.embeddings.create(model="text-embedding-3-small", input=texts)
    except openai.RateLimitError as error:
        raise Snooze(error.response.headers.get("retry-after"), pause=requests) from error
    except openai.BadRequestError as error:
        raise Fatal(str(error)) from error
    tokens.used(reply.usage.total_tokens)
    return save_vectors(texts, [item.embedding for item in reply.data])


@dataclass
class Indexed:
    summary: str
    vector_keys: list[str | None]  # None stands for a chunk that failed.


@app.durable_task(
    limits=[daily.per(lambda tenant, is_paid: None if is_paid else tenant)], fair_key=lambda tenant: tenant
)
def index(tenant: str, text: str, is_paid: bool) -> Indexed:
    summary = summarize(text[:100_000])  # The model's context is limited.
    embed_chunk = embed.options(priority=priority_of(is_paid), fair_key=tenant)  # child tasks inherit no options
    results = group((embed_chunk.task(chunk) for chunk in text.split("\n\n")), failed="keep").result()
    return Indexed(summary, [None if isinstance(result, RemoteError) else result for result in results])


def priority_of(is_paid: bool) -> int:
    return Priority.HIGH if is_paid else Priority.LOW


class QuotaExceeded(Exception):
    """The tenant has no documents left today."""


def documents_left(tenant: str) -> int:
    usage = app.client.limits(daily.name, key=tenant)[0].keys[0]
    return max(0, (usage.remaining or 0) - usage.waiting)


def submit(tenant: str, text: str, *, is_paid: bool) -> TaskHandle[Indexed]:
    if not is_paid and documents_left(tenant) == 0:
        raise QuotaExceeded(tenant)
    return index.options(priority=priority_of(is_paid)).submit(tenant, text, is_paid)
