"""The benchmark's task with a completion hook: ``tq worker tq.bench.watched_tasks``."""

from tq import App, Finished

app = App()


@app.task(name="bench.watched")
async def watched(text: str) -> None:
    return None


@app.on_finished(watched, queue="default")
async def hook(task: Finished[None]) -> None:
    return None
