"""A task for each executor, which sets stored values inside and outside a step."""

from tq import App, step

app = App()
stage, count = app.value("stage", str), app.value("count", int)
go = app.signal("go")


@step
def work() -> None:
    for number in range(1_000):
        count.set(number)


@step
async def awork() -> None:
    count.set(999)


def blocking() -> None:
    stage.set("started")
    work()
    stage.set("waiting")
    go.receive()
    stage.set("done")


async def coroutine() -> None:
    stage.set("started")
    await awork()
    stage.set("waiting")
    await go.areceive()
    stage.set("done")


TASKS = [
    *[app.durable_task(name=executor, executor=executor)(blocking) for executor in ("thread", "process")],
    *[app.durable_task(name=runtime, runtime=runtime)(coroutine) for runtime in ("trio", "asyncio")],
]
