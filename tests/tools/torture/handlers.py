"""Handlers that behave as the payload specifies and record their outcomes.

Each process that runs handlers, including each child of a process executor, is a separate writer in the history. It
records ``run`` when a handler starts, and the outcome just before the handler returns.
"""

import json
import os
import random
import signal
import time
from pathlib import Path

import trio

from tests.tools.torture import work
from tests.tools.torture.recorder import Recorder
from tq.verdicts import Fatal, RetryAfter, Snooze, Stopped
from tq.worker.context import Context
from tq.worker.handlers import Handlers

SLOW_SECONDS = 0.3

HANDLERS = Handlers()


class RequestedFailure(Exception):
    """The failure that the payload requested."""


# The worker and each of its children import this module, so each process writes its own file.
RECORDER = Recorder(Path(os.environ["TQ_TORTURE_HISTORY"]), f"handler-{os.getpid()}-{time.monotonic_ns()}")
RNG = random.Random(f"{os.environ['TQ_TORTURE_SEED']}-{os.getpid()}")


@HANDLERS.handler("work")
def in_thread(payload: bytes, ctx: Context) -> bytes:
    key = begin(ctx)
    if ctx.wait_cancelled(pause_seconds(payload, ctx)):
        raise Stopped
    return end(payload, ctx, key)


@HANDLERS.handler("forge", executor="process")
def in_process(payload: bytes, ctx: Context) -> bytes:
    key = begin(ctx)
    if plan_of(payload) == "crash-once" and is_first(ctx):
        os.kill(os.getpid(), signal.SIGKILL)
    if ctx.wait_cancelled(pause_seconds(payload, ctx)):
        raise Stopped
    return end(payload, ctx, key)


@HANDLERS.handler("toil")
async def in_loop(payload: bytes, ctx: Context) -> bytes:
    key = begin(ctx)
    await trio.sleep(pause_seconds(payload, ctx))
    return end(payload, ctx, key)


def plan_of(payload: bytes) -> str:
    plan: str = json.loads(payload)["plan"]
    return plan


def is_first(ctx: Context) -> bool:
    return ctx.attempt == 1 and ctx.crashes == 0


def pause_seconds(payload: bytes, ctx: Context) -> float:
    plan = plan_of(payload)
    if plan == "stale" and ctx.crashes == 1:
        return work.HOLD_SECONDS
    return SLOW_SECONDS if plan == "slow" else 0


def begin(ctx: Context) -> tuple[str, int]:
    return RECORDER.call("run", id=ctx.id_bytes.hex(), fence=ctx.fence, attempt=ctx.attempt, crashes=ctx.crashes)


def end(payload: bytes, ctx: Context, key: tuple[str, int]) -> bytes:
    """Record the outcome before returning it, so that the history contains every outcome that the broker sees."""
    plan = plan_of(payload)
    if plan == "snooze-once" and RNG.random() < 0.5:
        RECORDER.answered(key, outcome="snooze", body="snooze")
        raise Snooze(0.1)
    if plan == "fatal":
        RECORDER.answered(key, outcome="fail", body="fatal")
        raise Fatal("the payload requested a permanent failure")
    if plan == "fail" or (plan == "fail-once" and is_first(ctx)):
        RECORDER.answered(key, outcome="fail", body="fail")
        raise RequestedFailure(plan) if RNG.random() < 0.5 else RetryAfter(0.1, plan)
    body = work.body_of(ctx.id_bytes, ctx.fence)
    RECORDER.answered(key, outcome="complete", body=body)
    return body.encode()
