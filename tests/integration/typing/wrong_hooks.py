"""Wrong uses of completion hooks, which type checkers must reject. This file is never run."""

from tq import App, Finished

app = App()


@app.task
def checkout(order: str) -> int:
    return len(order)


@app.on_finished(checkout, queue="hooks")  # error: arg-type, reportArgumentType
def release(task: Finished[str]) -> None: ...
