"""Huey's consumer runs in threads of the host. It has no steps."""

import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from huey import SqliteHuey
from huey.api import Result

from tests.tools.peers.embedded.work import work
from tests.tools.peers.mark import Document

huey = SqliteHuey("peers", filename="huey.sqlite", fsync=True)


@huey.task()
def task(document: Document) -> int:
    return work.run()


@asynccontextmanager
async def embed(slots: int) -> AsyncIterator[None]:
    consumer = huey.create_consumer(workers=slots, max_delay=0.1)  # A longer backoff would leave slots unused.
    server_handler = signal.getsignal(signal.SIGTERM)
    consumer.start()
    signal.signal(signal.SIGTERM, server_handler)
    yield
    consumer.stop(graceful=True)


def submit_tasks(count: int, document: Document) -> Result:
    return [task(document) for _ in range(count)][-1]


def wait(result: Result) -> int:
    return result.get(blocking=True, max_delay=0.005)
