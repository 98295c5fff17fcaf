"""Uses of batch tasks that type checkers must reject. See ``wrong.py``."""

from tq import App

app = App()


@app.batch_task()
def measure(texts: list[str]) -> list[int]:
    return [len(text) for text in texts]


measure.submit(["a"])  # error: arg-type, reportArgumentType
measure("a")  # error: arg-type, reportArgumentType
