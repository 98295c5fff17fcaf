"""Tests of the warning about a decorator above a task or step."""

from __future__ import annotations

import functools
import sys
from types import ModuleType
from typing import Any

import pytest

from tq import App, step
from tq.testing import memory_broker


def calling(function: Any) -> Any:
    return functools.wraps(function)(lambda *args: function(*args))


def awaiting(function: Any) -> Any:
    @functools.wraps(function)
    async def wrapper(*args: Any) -> Any:
        return await function(*args)

    return wrapper


@pytest.mark.parametrize(
    ("source", "warnings"),
    [
        ("@calling\n@app.task\ndef work(): ...", 1),
        ("@awaiting\n@app.durable_task\nasync def work(): ...", 1),
        ("@calling\n@step\nasync def work(): ...", 1),
        ("@awaiting\n@calling\n@step\nasync def work(): ...", 1),
        ("@cache\n@step\ndef work(): ...", 1),
        ("class Service:\n @calling\n @step\n async def work(self): ...", 1),
        ("class Service:\n @staticmethod\n @step\n async def work(): ...", 0),
        ("@app.task\n@calling\ndef work(): ...", 0),
        ("@step\n@cache\ndef work(): ...", 0),
        ("@calling\n@step\ndef work(): ...", 0),
        ("@awaiting\n@step\nasync def work(): ...", 0),
        ("@(lambda task: task)\n@app.task\ndef work(): ...", 0),
        ("@app.task\ndef work(): ...\nlocal_work = calling(work)", 0),
        ("@calling\ndef work(): ...\ntask = app.task(work)", 0),
    ],
)
def test_warning_at_worker_start(
    source: str, warnings: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    app, module = App(), ModuleType("decorated")
    monkeypatch.setitem(sys.modules, "decorated", module)
    vars(module).update(app=app, step=step, calling=calling, awaiting=awaiting, cache=functools.cache)
    exec(source, vars(module))
    app.task(name="other")(lambda: None)
    with memory_broker() as broker:
        broker.run(app)
        broker.run(app)
    assert sum("decorated." in each.getMessage() for each in caplog.records if each.name == "tq") == warnings
