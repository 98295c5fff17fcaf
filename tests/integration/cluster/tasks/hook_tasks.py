"""The app that ``test_hooks.py`` runs. Its hook records each call in a file."""

import os
from pathlib import Path

from tq import App, Fatal, Finished, Retry

app = App()


@app.task(name="convert", queue="documents")
def convert(number: int) -> int:
    if number % 3 == 0:
        raise Fatal("unreadable")
    return 2 * number


@app.on_finished(
    convert, queue="hooks", executor=os.environ.get("HOOK_EXECUTOR"), retry=Retry(max_attempts=25, backoff_base=0.1)
)
def record(task: Finished[int], number: int) -> None:
    with Path(os.environ["HOOK_CALLS"]).open("ab", buffering=0) as file:
        file.write(f"{task.id} {task.state} {task.result} {number}\n".encode())
