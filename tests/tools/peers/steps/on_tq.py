from tests.tools.peers import mark
from tq import App, step

app = App()


@step
async def ran() -> None:
    mark.ran()


@app.durable_task
async def steps(count: int) -> None:
    for _ in range(count):
        await ran()


start = steps.submit
