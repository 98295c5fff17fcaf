"""An app whose task has a step, a large group of children and a hook."""

from tq import App, Fatal, Finished, group, step

app = App()


@app.task(name="embed", queue="embeddings")
def embed(number: int) -> None: ...


@step(name="split")
def split(count: int) -> int:
    return count


@app.durable_task(name="process")
def process(count: int) -> None:
    group(embed.task(number) for number in range(split(count))).result()


@app.on_finished(process, name="notify", queue="default")
def notify(task: Finished[None]) -> None:
    raise Fatal("HTTP 500")


@app.task(name="unpublish", queue="publishing")
def unpublish() -> None: ...


@step(name="upload", undo=unpublish)
def upload() -> None:
    raise Fatal("HTTP 403")


@app.durable_task(name="publish", wait_for_cleanup=False)
def publish() -> None:
    upload()
