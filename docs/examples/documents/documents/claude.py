"""The step ``summarize`` with Anthropic's SDK."""

import anthropic

from documents.tasks import requests, tokens
from tq import Snooze, step

claude = anthropic.Anthropic(max_retries=0)


@step(limits=[requests, tokens.cost(lambda text: len(text) / 4 + 200)])
def summarize(text: str) -> str:
    try:
        reply = claude.messages.create(
            model="claude-haiku-5-5", max_tokens=500, messages=[{"role": "user", "content": f"Summarize: {text}"}]
        )
    except anthropic.RateLimitError as error:
        raise Snooze(error.response.headers.get("retry-after"), pause=requests) from error
    tokens.used(reply.usage.input_tokens + reply.usage.output_tokens)
    return "".join(block.text for block in reply.content if block.type == "text")
