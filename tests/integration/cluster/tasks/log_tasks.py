"""Tasks with ``store_log=True`` for each executor. Each run logs its label, and then ends in the requested way."""

import logging
import os
import sys
import time
from pathlib import Path

import anyio

from tq import App, JsonCodec, Retry, current, sleep, step
from tq.verdicts import Stopped

if "pytest" not in sys.modules:
    logging.basicConfig(level=logging.INFO)  # An embedded worker captures only what the host's handlers write.
log = logging.getLogger("shop")


class Scrambled:
    encrypts = True

    def encode(self, value, hint):
        content_type, data = JsonCodec().encode(value, hint)
        return content_type + "+x", data[::-1]

    def decode(self, data, content_type, hint):
        return JsonCodec().decode(data[::-1], content_type.removesuffix("+x"), hint)


app = App()


def script(label: str, ending: str, gate: str):
    """Yield whenever the task should wait briefly."""
    is_first = current().attempt == 1 and not current().crashes
    log.info("%s-%s", label, "first" if is_first else "again")
    try:
        while is_first and (ending == "timeout" or (gate and not Path(gate).exists())):
            if current().cancelled:  # An embedded worker does not interrupt threads.
                raise Stopped
            yield
    finally:
        if ending != "timeout":
            log.info("%s-last", label)
    if is_first and ending == "crash":
        os._exit(1)
    if is_first and ending == "retry":
        raise ValueError
    if ending == "flood":
        for number in range(100):
            log.info("%s %d", "x" * 100, number)


def in_thread(label: str, ending: str = "", gate: str = "") -> None:
    steps = script(label, ending, gate)
    try:
        for _ in steps:
            time.sleep(0.02)
    finally:
        steps.close()


async def on_loop(label: str, ending: str = "", gate: str = "") -> None:
    steps = script(label, ending, gate)
    try:
        for _ in steps:
            await anyio.sleep(0.02)
    finally:
        steps.close()


@step
def work(label: str) -> None:
    log.info("%s-step", label)


@app.durable_task(store_log=True, executor="process")  # This executor suspends at every sleep.
def replayed(label: str) -> None:
    log.info("%s-first", label)
    work(label)
    sleep(0.5)
    log.info("%s-last", label)


EXECUTORS = {
    "thread": (in_thread, {}),
    "process": (in_thread, {"executor": "process"}),
    "trio": (on_loop, {"runtime": "trio"}),
    "asyncio": (on_loop, {"runtime": "asyncio"}),
}
PLAIN, ENCRYPTED = (
    {
        name: app.task(name=f"{prefix}-{name}", store_log=True, retry=Retry(backoff_base=0.05), codec=codec, **options)(
            function
        )
        for name, (function, options) in EXECUTORS.items()
    }
    for prefix, codec in (("plain", None), ("encrypted", Scrambled()))
)
