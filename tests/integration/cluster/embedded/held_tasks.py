"""An app whose tasks a test controls through files in the host's working directory."""

import os
import time
from pathlib import Path

from tq import App, Retry, step

app = App()


def record(name: str) -> None:
    with open(name, "a") as file:
        print(os.getpid(), file=file)


def hold(name: str) -> None:
    record(f"{name}.held")
    while not Path(f"{name}.go").exists():
        time.sleep(0.05)


@app.durable_task(name="thumbnail", retry=Retry(max_attempts=1))
def thumbnail(name: str) -> None:
    step(record)(f"{name}.began")
    step(hold)(name)


@app.task(name="echo")
def echo(number: int) -> int:
    time.sleep(0.02)
    return number
