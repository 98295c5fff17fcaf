from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.tools.peers.embedded import STEPS
from tests.tools.peers.embedded.work import work
from tests.tools.peers.mark import Document
from tq import App, TaskHandle, step

app = App()


@app.task
def task(document: Document) -> int:
    return work.run()


@step
def run_step(number: int) -> int:
    return work.run()


@app.durable_task
def function() -> int:
    return sum(run_step(number) for number in range(STEPS))


@asynccontextmanager
async def embed(slots: int) -> AsyncIterator[None]:
    async with app.embedded("queue", concurrency=slots):
        yield


def submit_tasks(count: int, document: Document) -> TaskHandle[int]:
    return task.submit_many([(document,)] * count)[-1]


def submit_functions(count: int) -> TaskHandle[int]:
    return function.submit_many([()] * count)[-1]


def wait(handle: TaskHandle[int]) -> int:
    return handle.result()
