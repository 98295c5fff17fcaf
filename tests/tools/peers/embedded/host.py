"""The web application that embeds a queue. Its arguments are the adapter's name, the slot count and the port."""

import sys
import time
from importlib import import_module

import uvicorn
from fastapi import FastAPI

from tests.tools.peers.embedded import STEPS
from tests.tools.peers.embedded.work import work
from tests.tools.peers.mark import DOCUMENT


def create_api(adapter: str, slots: int) -> FastAPI:
    queue = import_module(f"{__package__}.{adapter}")
    api = FastAPI(lifespan=lambda _api: queue.embed(slots))

    @api.post("/ping")
    async def ping() -> None: ...

    @api.post("/run")
    def run() -> int:
        return queue.wait(queue.submit_tasks(1, DOCUMENT))

    @api.post("/hold/tasks")
    def hold_tasks(count: int) -> None:
        work.hold(count)
        api.state.last = queue.submit_tasks(count, DOCUMENT)

    @api.post("/hold/steps")
    def hold_steps(count: int) -> None:
        work.hold(count)
        api.state.last = queue.submit_functions(count // STEPS)

    @api.post("/started")
    def wait_until_started() -> None:
        work.started.wait()

    @api.post("/release")
    def release(rate: float | None = None) -> float:
        """Return the seconds until the whole backlog has run, and the last submission's result is stored."""
        started = time.perf_counter()
        work.release(rate)
        work.finished.wait()
        queue.wait(api.state.last)
        return time.perf_counter() - started

    return api


if __name__ == "__main__":
    adapter, slots, port = sys.argv[1:]
    uvicorn.run(create_api(adapter, int(slots)), port=int(port), log_level="warning")
