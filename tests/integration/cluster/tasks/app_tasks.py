"""The app that the workers and clients of ``test_app.py`` share."""

import dataclasses
import os
import threading
from decimal import Decimal

import sniffio
import trio

from tq import App, Fatal, Retry, Snooze, current, step

app = App(runtime="trio")


@dataclasses.dataclass
class Item:
    name: str
    price: Decimal


class Busy(Exception):
    """A transient error."""


@app.task
def total(items: list[Item], discount: Decimal = Decimal(0)) -> Item:
    return Item("all", sum((item.price for item in items), -discount))


@app.task(executor="process")
def get_location() -> tuple[int, str]:
    return os.getpid(), threading.current_thread().name


@app.task
async def on_trio(n: int) -> str:
    await trio.sleep(0)
    return f"{sniffio.current_async_library()} {n}"


@app.task(runtime="asyncio")
async def on_asyncio(n: int) -> str:
    import asyncio

    await asyncio.sleep(0)
    return f"{sniffio.current_async_library()} {n}"


@app.task
def raw(data: bytes) -> bytes:
    return data[::-1]


@app.task(retry=Retry(max_attempts=5, backoff_base=0.01, jitter=0), retry_on=Busy, queue="verdicts")
def decide(behavior: str) -> int:
    attempt = current().attempt
    match behavior:
        case "again" if attempt < 3:
            raise Busy(behavior)
        case "after" if attempt < 2:
            raise Retry.after(0.01)
        case "fatal":
            raise Fatal("bad address")
        case "other":
            raise KeyError(behavior)
        case "snooze" if not os.path.exists(current().headers["mark"]):
            open(current().headers["mark"], "x").close()
            raise Snooze(0.01)
    return attempt


@app.task
async def fan_out(n: int) -> list[str]:
    """Submit more tasks from a task, on the worker's event loop."""
    handles = await total.asubmit_many([([Item(str(number), Decimal(number))],) for number in range(n)])
    return [handle.id for handle in handles]


@app.task
def wrong_result_type() -> int:
    return {1}  # type: ignore[return-value]


def _stream_words(gate: str) -> str:
    """Stream placeholders until the listener creates the file ``gate``, and then stream three parts."""
    while not os.path.exists(gate):
        current().stream("?")
        current().wait_cancelled(0.01)
    for number in range(3):
        current().stream({"word": number})
    return "done"


@step(retry=Retry(max_attempts=3, backoff_base=0), timeout=60)
def _flaky_speech(directory: str) -> None:
    """Stream the number of this call and fail. The second call ends its process instead."""
    number = len(os.listdir(directory)) + 1
    os.mkdir(os.path.join(directory, str(number)))
    if number == 2:
        os._exit(1)
    current().stream(number)
    raise Busy(number)


@app.durable_task(executor="process", retry=Retry(backoff_base=0))
def flaky_speech(directory: str) -> int:
    try:
        _flaky_speech(directory)
    except Busy as error:
        return int(error.args[0])
    return 0


@app.task(executor="process", retry=Retry(backoff_base=0))
def misspelled() -> None:
    raise NameError


@app.task
def stream_words(gate: str) -> str:
    return _stream_words(gate)


@app.task(executor="process")
def stream_words_in_process(gate: str) -> str:
    return _stream_words(gate)


@app.task
async def stream_words_on_trio(gate: str) -> str:
    return await trio.to_thread.run_sync(_stream_words, gate)


@app.task(runtime="asyncio")
async def stream_words_on_asyncio(gate: str) -> str:
    import asyncio

    return await asyncio.to_thread(_stream_words, gate)
