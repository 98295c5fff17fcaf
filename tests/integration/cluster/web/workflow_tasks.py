"""The tasks of ``test_whole_workflows.py``. Its worker serves only the queue ``served``."""

import anyio

from tq import App, Workflow, group

app = App()


@app.task(queue="idle")
def step(value: object = None) -> int:
    return 1


@app.task(queue="served")
async def block(value: object = None) -> None:
    await anyio.sleep_forever()


@app.task(queue="served")
def fan_out() -> Workflow[int]:
    return group(step.task(number) for number in range(2)).then(step)
