"""Uses of batch tasks that type checkers must accept. See ``right.py``."""

from typing import assert_type

from tq import App, TaskHandle, resource

app = App()


@app.batch_task(size=64, wait=2)
def measure(texts: list[str]) -> list[int | Exception]:
    return [len(text) for text in texts]


@app.batch_task(queue="rows")
async def store(numbers: list[int], table: str = resource("table")) -> None: ...


@app.batch_task()
async def halve(numbers: list[int]) -> list[float]:
    return [number / 2 for number in numbers]


assert_type(measure.submit("a"), TaskHandle[int])
assert_type(store.options(delay=1).submit(1), TaskHandle[None])
assert_type(measure.task("a").then(halve).result(), float)
measure(["a"])
