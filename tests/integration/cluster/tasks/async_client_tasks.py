"""Tasks that use ``app.async_client`` without ``async with app:``."""

import anyio

from tq import App, Retry, step

app = App(task_defaults={"retry": Retry(max_attempts=1)})


async def cancel_and_watch() -> str:
    client = app.async_client
    task = await client.submit("unserved", b"", queue="unserved")
    async with app.handle(task.id).aevents(timeout=60) as events:
        await client.cancel(task.id)
        return (await anext(events)).kind


@app.task(runtime="asyncio")
async def on_asyncio() -> str:
    return await cancel_and_watch()


@app.task(runtime="trio")
async def on_trio() -> str:
    return await cancel_and_watch()


@app.task(executor="process")
def in_child_process() -> str:
    return anyio.run(cancel_and_watch)


@step
async def watching_step() -> str:
    return await cancel_and_watch()


@app.durable_task
async def in_step() -> str:
    return await watching_step()
