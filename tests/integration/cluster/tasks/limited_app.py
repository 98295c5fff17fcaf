"""Tasks with named limits, for tests with real workers. They run in child processes."""

import time
from pathlib import Path

from tq import App, Snooze, step

app = App()
slot = app.limit("slot", concurrency=1)
tokens = App().limit("tokens", rate="100/d")  # The worker learns of this limit only from its child process.


@app.task(limits=[slot], executor="process")
def hold(until_path: str) -> None:
    while not Path(until_path).exists():
        time.sleep(0.02)


@step(limits=[slot, tokens.cost(3)])
def call(rejected_path: str) -> str:
    """Pause the limit on the first try, and succeed on the second."""
    if not Path(rejected_path).exists():
        Path(rejected_path).touch()
        raise Snooze(0.01, pause=slot)
    tokens.used(10)
    return "called"


@app.durable_task(executor="process")
def ask(rejected_path: str) -> str:
    return call(rejected_path)
