"""An app that reports failures to Sentry, configured as in docs/operations/monitoring.md."""

import logging

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

from tq import App, current
from tq.contrib.sentry import SentryWorker

sentry_sdk.init(integrations=[LoggingIntegration()])  # The DSN comes from SENTRY_DSN.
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


@app.task(name="recovers")
def recovers() -> None:
    if current().attempt == 1:
        fail("once")
