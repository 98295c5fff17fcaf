"""A batch task whose result is the size of its batch."""

from tq import App

app = App()


@app.batch_task(name="measure", size=2, wait=3_600)
async def measure(numbers: list[int]) -> list[int]:
    return [len(numbers)] * len(numbers)
