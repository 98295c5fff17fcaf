"""An app whose failures go to Sentry, set up as in docs/monitoring.md."""

from __future__ import annotations

import logging

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

from tq import App, current
from tq.contrib.sentry import SentryWorker

sentry_sdk.init(integrations=[LoggingIntegration()])  # and SENTRY_DSN
app = App(worker_middleware=[SentryWorker()])
log = logging.getLogger("shop")


def fail(word: str) -> None:
    log.info("before %s", word)
    raise ValueError(word)


@app.task(name="thread")
def in_thread() -> None:
    fail("thread")


@app.task(name="process", executor="process")
def in_process() -> None:
    fail("process")


@app.task(name="trio")
async def on_trio() -> None:
    fail("trio")


@app.task(name="asyncio", runtime="asyncio")
async def on_asyncio() -> None:
    fail("asyncio")


@app.task(name="gets-over-it")
def gets_over_it() -> None:
    if current().attempt == 1:
        fail("once")
