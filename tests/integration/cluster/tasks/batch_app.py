"""Batch tasks, for tests with real workers. Each result is the size of the item's batch, unless noted."""

import os
import time
from pathlib import Path

from tq import App, Retry, current

app = App()
slot = app.limit("slot", concurrency=1)


@app.batch_task(size=4, wait=3_600, limits=[slot])
def hold(paths: list[str]) -> list[int]:
    while not Path(paths[0]).exists():
        time.sleep(0.02)
    return [len(paths)] * len(paths)


@app.batch_task(size=4, wait=3_600, executor="process", retry=Retry(max_attempts=1))
def risky(names: list[str]) -> list[str | Exception]:
    """Return each item's ID."""
    if "exit" in names:
        os._exit(1)
    return [ValueError(name) if name == "bad" else id for name, id in zip(names, current().item_ids, strict=True)]


@app.task
def make(size: int) -> bytes:
    return bytes(size)


@app.batch_task(size=3, wait=3_600, executor="process")
def double(blobs: list[bytes]) -> list[bytes]:
    """Return each item twice."""
    return [blob * 2 for blob in blobs]
