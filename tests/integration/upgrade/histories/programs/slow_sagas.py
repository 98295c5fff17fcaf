"""Sagas whose last request never returns. Releases from 0.8.0 on can run them."""

import asyncio

from ledger import record

from tq import App, step

app = App(runtime="asyncio")


@app.task(name="delete")
async def delete(name: str, resource: str) -> None:
    record(name, f"-{resource}")


@step(undo=delete)
async def reserve(name: str, resource: str) -> None:
    record(name, f"+{resource}")


@app.task(name="create", queue="children")
async def create(name: str, resource: str) -> None:
    record(name, f"+{resource}")
    await asyncio.Event().wait()


@app.durable_task(name="onboard", tags=lambda name: [name], wait_for_cleanup=True)
async def onboard(name: str) -> None:
    await reserve(name, "desk")
    await create.options(undo=delete).task(name, "account")


@step(undo=delete)
async def create_in_step(name: str, resource: str) -> None:
    record(name, f"+{resource}")
    await asyncio.Event().wait()


@app.durable_task(name="onboard_in_steps", tags=lambda name: [name], wait_for_cleanup=True)
async def onboard_in_steps(name: str) -> None:
    await reserve(name, "desk")
    await create_in_step(name, "account")
