"""Correct uses of completion hooks, for type checkers. This file is never run."""

from typing import assert_type

from tq import App, Finished

app = App()


@app.task
async def checkout(order: str) -> int:
    return len(order)


@app.on_finished(checkout, states=["dead", "cancelled"], queue="hooks", timeout=30)
def release(task: Finished[int], order: str) -> bool:
    assert_type(task.result, int | None)
    return task.state == "dead"


assert_type(release(Finished("id", "dead"), order="o-1"), bool)
