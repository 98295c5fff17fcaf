"""The tasks of the ``limits`` scenario: ``tq worker tests.tools.bench.limited_tasks``."""

import http.client
import time
from contextlib import closing
from http import HTTPStatus
from pathlib import Path
from typing import Final

from tests.tools.bench.mock_provider import REQUESTS_PER_WINDOW, TOKENS_PER_WINDOW
from tq import App, Snooze, step

DECLARED_PERCENT: Final = 95
CALL_SECONDS: Final = 0.5
SHORT_CALL_SECONDS: Final = 0.2
STARTS_PER_SECOND: Final = 50
BATCH_SIZE: Final = 64

app = App()
requests = app.limit("provider.requests", rate=f"{REQUESTS_PER_WINDOW * DECLARED_PERCENT // 100}/m")
tokens = app.limit("provider.tokens", rate=f"{TOKENS_PER_WINDOW * DECLARED_PERCENT // 100}/m")
rate = app.limit("shared.rate", rate=f"{STARTS_PER_SECOND}/s")
slots = app.limit("shared.slots", concurrency=round(STARTS_PER_SECOND * SHORT_CALL_SECONDS))
_PROVIDER_LIMITS: Final = [requests, tokens.cost(lambda estimate: estimate)]


def _call_provider(port: int, actual: int) -> None:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("POST", f"/{actual}")
        with connection.getresponse() as response:
            if response.status == HTTPStatus.TOO_MANY_REQUESTS:
                raise Snooze(int(response.headers["Retry-After"]), pause=requests)
    time.sleep(CALL_SECONDS)
    tokens.used(actual)


@app.task(name="bench.ask", limits=_PROVIDER_LIMITS)
def ask(port: int, estimate: int, actual: int) -> None:
    _call_provider(port, actual)


@step(limits=_PROVIDER_LIMITS)
def _ask_step(port: int, estimate: int, actual: int) -> None:
    _call_provider(port, actual)


@app.durable_task(name="bench.ask-in-step")
def ask_in_step(port: int, estimate: int, actual: int) -> None:
    _ask_step(port, estimate, actual)


@app.task(name="bench.use-rate", limits=[rate])
def use_rate() -> None:
    time.sleep(SHORT_CALL_SECONDS)


@app.task(name="bench.use-slot", limits=[slots])
def use_slot() -> None:
    time.sleep(SHORT_CALL_SECONDS)


@app.batch_task(name="bench.record-size", size=BATCH_SIZE)
def record_size(paths: list[str]) -> None:
    """Append the size of the batch to the file that all its items name."""
    time.sleep(SHORT_CALL_SECONDS)
    with Path(paths[0]).open("a", encoding="ascii") as file:
        file.write(f"{len(paths)}\n")
