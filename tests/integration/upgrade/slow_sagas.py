"""Sagas for ``test_interrupted_sagas.py``, whose last request never returns."""

import asyncio
import threading
from pathlib import Path

from tq import App, Retry, step

app = App(runtime="asyncio")


def record(name: str, effect: str) -> None:
    with Path(f"{name}.ledger").open("a") as ledger:
        print(effect, file=ledger)


@app.task(name="delete")
async def delete(name: str, resource: str) -> None:
    record(name, f"-{resource}")


@step(undo=delete)
async def reserve(name: str, resource: str) -> None:
    record(name, f"+{resource}")


@app.task(name="create", queue="children", tags=lambda name, resource: [name])
async def create(name: str, resource: str) -> None:
    record(name, f"+{resource}")
    await asyncio.Event().wait()


@app.durable_task(name="onboard", wait_for_cleanup=True)
async def onboard(name: str) -> None:
    await reserve(name, "desk")
    await create.options(undo=delete).task(name, "account")


@step(undo=delete, timeout=0.05)
def create_blocking(name: str, resource: str) -> None:
    threading.Event().wait()


@app.durable_task(name="onboard_in_process", wait_for_cleanup=True, executor="process", retry=Retry(max_attempts=1))
def onboard_in_process(name: str) -> None:
    create_blocking(name, "account")
