"""Tasks that read everything from a step's error. As a script, this prints their step histories and readings."""

import json
from contextlib import suppress

from tests.support.error_table import KEPT, VALIDATION_ERRORS
from tq import App, Retry, sleep, step
from tq.testing import memory_broker

DEPTH_MAX = 2
VIEWS = {
    "str": str,
    "repr": repr,
    "class": lambda value: type(value).__name__,
    "errors()": lambda error: error.errors(),
    "errors(include_url=False)": lambda error: error.errors(include_url=False),
    "json(include_url=False)": lambda error: error.json(include_url=False),
}
CASES = KEPT | {f"Pydantic: {name}": (error, str) for name, error in VALIDATION_ERRORS.items()}


def observe(error, path="error", depth=0):
    """Return everything that a task can read from an error and its nested errors, by the expression that reads it."""
    seen = {}
    for name, view in VIEWS.items():
        with suppress(Exception):
            seen[f"{name} of {path}"] = repr(view(error))
    for name in dir(error):
        with suppress(Exception):
            if not name.startswith("_") and not callable(value := getattr(error, name)):
                seen[f"{path}.{name}"] = repr(value)
                for index, item in enumerate(value if isinstance(value, list | tuple) else [value]):
                    if isinstance(item, BaseException) and depth < DEPTH_MAX:
                        seen |= observe(item, f"{path}.{name}[{index}]", depth + 1)
    return seen


def observe_case(name, error):
    seen = observe(error)
    with suppress(Exception):
        seen["the table's reading"] = repr(CASES[name][1](error))
    return seen


app, runs = App(), []


@step
def fail(name: str) -> None:
    raise CASES[name][0]


def handle(name: str) -> None:
    try:
        fail(name)
    except Exception as error:  # noqa: BLE001  # The class depends on the release.
        runs.append(observe_case(name, error))
    sleep(60)


durable = app.durable_task(name="durable", retry=Retry(max_attempts=1))(handle)
app.task(name="plain", retry=Retry(max_attempts=1))(handle)  # Only the releases up to 0.14.0 let it sleep.


def compare(task, name):
    """Run a case, and return its step history and the readings that its replay kept."""
    original = observe_case(name, CASES[name][0])
    runs.clear()
    with memory_broker() as broker:
        broker.run(app)
        id = task.submit(name).id
        broker.advance(30)
        history = broker.client.export_history(id)
        broker.advance(60)
    first, replayed = runs if len(runs) == 2 else ({}, {})  # An old release can fail to store the error.
    # A text with an address is different in another process.
    kept = {reading: text for reading, text in replayed.items() if text == first.get(reading) and " at 0x" not in text}
    as_original = [reading for reading, text in kept.items() if text == original.get(reading)]
    return {"history": history, "kept": kept, "as_original": as_original}


if __name__ == "__main__":
    print(json.dumps({"durable": {name: compare(durable, name) for name in CASES}}))
