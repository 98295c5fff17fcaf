"""Prints, as JSON, what stays equal when a step's error is replayed. Releases from 0.4.0 on can run this file."""

import json
import sys
from contextlib import suppress

from tests.support.error_table import KEPT, VALIDATION_ERRORS
from tq import App, Retry, sleep, step
from tq.testing import inline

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


def compare(task, name):
    original = observe_case(name, CASES[name][0])
    runs.clear()
    with suppress(Exception):  # An old release can fail to store the error. Nothing is then equal.
        task.submit(name).result()
    first, replayed = runs if len(runs) == 2 else ({}, {})
    for reading in first.keys() & replayed.keys():
        if replayed[reading] == first[reading]:
            yield f"{task.name} task, {name}: {reading} equals the first run's"
        if replayed[reading] == original.get(reading):
            yield f"{task.name} task, {name}: {reading} equals the original's"


if __name__ == "__main__":
    kinds = {"plain": app.task, "durable": app.durable_task}
    tasks = [define(name=kind, retry=Retry(max_attempts=1))(handle) for kind, define in kinds.items()]
    with inline(app):
        facts = [fact for task in tasks for name in CASES for fact in compare(task, name)]
    json.dump({"code": sys.modules["tq"].__file__, "facts": facts}, sys.stdout)
