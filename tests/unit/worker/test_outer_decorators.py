"""A worker does not start if a decorator above a task or step cannot do its work."""

import functools
import sys
from contextlib import nullcontext
from types import ModuleType
from typing import Any

import pytest

from tq import App, ConfigError, step
from tq.testing import memory_broker


def calling(function: Any) -> Any:
    return functools.wraps(function)(lambda *args: function(*args))


def awaiting(function: Any) -> Any:
    @functools.wraps(function)
    async def wrapper(*args: Any) -> Any:
        return await function(*args)

    return wrapper


@pytest.mark.parametrize(
    ("source", "is_rejected"),
    [
        ("@calling\n@app.task\ndef work(): ...", True),
        ("@awaiting\n@app.durable_task\nasync def work(): ...", True),
        ("@calling\n@step\nasync def work(): ...", True),
        ("@awaiting\n@calling\n@step\nasync def work(): ...", True),
        ("@cache\n@step\ndef work(): ...", True),
        ("class Service:\n @calling\n @step\n async def work(self): ...", True),
        ("class Service:\n @staticmethod\n @step\n async def work(): ...", False),
        ("@app.task\n@calling\ndef work(): ...", False),
        ("@step\n@cache\ndef work(): ...", False),
        ("@calling\n@step\ndef work(): ...", False),
        ("@awaiting\n@step\nasync def work(): ...", False),
        ("@(lambda task: task)\n@app.task\ndef work(): ...", False),
        ("@app.task\ndef work(): ...\nlocal_work = calling(work)", False),
        ("@calling\ndef work(): ...\ntask = app.task(work)", False),
    ],
)
def test_worker_start(source: str, is_rejected: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    app, module = App(), ModuleType("decorated")
    monkeypatch.setitem(sys.modules, "decorated", module)
    vars(module).update(app=app, step=step, calling=calling, awaiting=awaiting, cache=functools.cache)
    exec(source, vars(module))
    app.task(name="other")(lambda: None)
    with memory_broker() as broker, pytest.raises(ConfigError, match=r"decorated\.") if is_rejected else nullcontext():
        broker.run(app)
