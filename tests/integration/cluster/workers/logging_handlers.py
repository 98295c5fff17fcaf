"""Handlers that log and then fail, in a module that configures ``logging`` at import time."""

import asyncio
import logging
import logging.config
import os
import signal
import threading
from pathlib import Path

import trio

from tq.verdicts import Stopped
from tq.worker.context import Context
from tq.worker.handlers import Handlers

log = logging.getLogger("shop")
logging.config.dictConfig(
    {
        "version": 1,
        "disable_existing_loggers": False,
        "filters": {"task": {"()": "tq.contrib.logging.TaskFilter"}},
        "formatters": {"own": {"format": "%(task_id)s %(task_type)s %(message)s"}},
        "handlers": {
            "file": {
                "class": "logging.FileHandler",
                "filename": Path(os.environ["TQ_TEST_FOLDER"]) / "own.log",
                "filters": ["task"],
                "formatter": "own",
            }
        },
        "root": {"level": "INFO", "handlers": ["file"]},
    }
)
HANDLERS = Handlers()


def log_and_fail(ctx: Context) -> None:
    log.info("paid", extra={"order": 7})
    raise ValueError(ctx.type)


@HANDLERS.handler("thread")
def thread(payload: bytes, ctx: Context) -> None:
    log_and_fail(ctx)


@HANDLERS.handler("process", executor="process")
def process(payload: bytes, ctx: Context) -> None:
    log_and_fail(ctx)


@HANDLERS.handler("trio")
async def on_trio(payload: bytes, ctx: Context) -> None:
    log_and_fail(ctx)


@HANDLERS.handler("asyncio", executor="asyncio")
async def on_asyncio(payload: bytes, ctx: Context) -> None:
    log_and_fail(ctx)


@HANDLERS.handler("slow thread")
@HANDLERS.handler("slow process", executor="process")
def slow(payload: bytes, ctx: Context) -> None:
    log.info("waiting")
    while not ctx.cancelled:
        threading.Event().wait(0.05)
    raise Stopped


@HANDLERS.handler("slow trio")
async def slow_on_trio(payload: bytes, ctx: Context) -> None:
    log.info("waiting")
    await trio.sleep_forever()


@HANDLERS.handler("slow asyncio", executor="asyncio")
async def slow_on_asyncio(payload: bytes, ctx: Context) -> None:
    log.info("waiting")
    await asyncio.Event().wait()


@HANDLERS.handler("killed", executor="process")
def killed(payload: bytes, ctx: Context) -> None:
    if not ctx.crashes:
        log.info("waiting")
        os.kill(os.getpid(), signal.SIGKILL)
