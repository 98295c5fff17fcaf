"""An app with a hook for the task type ``echo``, which the sample workers of all releases run."""

from tq import App, Finished

app = App()


@app.task(name="echo")
def echo(data: bytes) -> bytes:
    return data


@app.on_finished(echo, queue="hooks")
def describe(task: Finished[bytes], data: bytes) -> bytes:
    return b" ".join([task.state.encode(), data, task.result or b""])
