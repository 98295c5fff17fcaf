"""Code that needs trio never runs silently on the default runtime, asyncio."""

import importlib
import sys
from textwrap import dedent

import pytest

from tq import Retry, TaskFailed
from tq.errors import ConfigError
from tq.testing import memory_broker

HEADER = "import os, tq\napp = tq.App(**eval(os.environ['OPTIONS']))\neffects = []\n"
TASK = "@app.task(name='price')\nasync def price() -> None:\n    {}\n"
HELPER = """
import trio

async def nap():
    await trio.sleep(0)

async def nurse():
    async with trio.open_nursery():
        pass
"""
PROGRAMS = {
    "own module": "import trio\n" + TASK.format("await trio.sleep(0)"),
    "alias": "from trio import sleep as nap\n" + TASK.format("await nap(0)"),
    "local import": TASK.format("import trio; await trio.sleep(0)"),
    "other module": "import shop_helper\n" + TASK.format("await shop_helper.nap()"),
    "function of another module": "from shop_helper import nap\n" + TASK.format("await nap()"),
    "module that is imported later": TASK.format("import shop_helper; await shop_helper.nap()"),
    "relative import": TASK.format("from . import sibling; await sibling.nap()"),
    "step": "@tq.step\nasync def nap():\n    import trio; await trio.sleep(0)\n" + TASK.format("await nap()"),
    "method": "class Api:\n    @staticmethod\n    async def nap():\n        import trio\n" + TASK.format("pass"),
    "library for trio": "import trio_shop_library\n" + TASK.format("await trio_shop_library.nap()"),
    "namespace package for trio": TASK.format("from trio_shop_space import naps; await naps.nap()"),
    "own module with trio's prefix": "import trio_shop_helper\n" + TASK.format("await trio_shop_helper.nap()"),
    "hook": "import trio\nprice = app.task(name='price')(lambda: None)\n"
    "@app.on_finished(price, queue='hooks')\nasync def hook(finished: tq.Finished): ...\n",
}


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that imports a program as ``shop_app.tasks``, with the given options of its app."""
    library = tmp_path / "site-packages"
    files = dict.fromkeys(["shop_helper", "shop_app/sibling", "trio_shop_helper"], HELPER)
    files |= {f"site-packages/{name}": HELPER for name in ("shop_library", "trio_shop_library", "trio_shop_space/naps")}
    files |= dict.fromkeys(["shop_app/__init__", "trio_shop_calls", "trio_shop_study/calls"], "def count(): ...")
    for name, source in files.items():
        path = tmp_path / f"{name}.py"
        path.parent.mkdir(exist_ok=True)
        path.write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.syspath_prepend(library)

    def forget():
        for name in [name for name in sys.modules if name.startswith(("shop_", "trio_shop_"))]:
            del sys.modules[name]

    def load(program, **options):
        forget()
        monkeypatch.setenv("OPTIONS", repr(options))
        (tmp_path / "shop_app" / "tasks.py").write_text(HEADER + dedent(program))
        return importlib.import_module("shop_app.tasks")

    yield load
    forget()


@pytest.mark.parametrize("program", PROGRAMS)
def test_worker_needs_a_runtime_if_the_code_imports_trio(program, load):
    with memory_broker() as broker:
        tasks = load(PROGRAMS[program])
        broker.use(tasks.app)
        handle = tasks.price.submit()
        with pytest.raises(ConfigError, match="runtime="):
            broker.worker(tasks.app)
        broker.worker(load(PROGRAMS[program], runtime="trio").app)
        handle.result(timeout=60)


@pytest.mark.parametrize(
    ("program", "options"),
    [
        ("import anyio, asyncio, shop_library\n" + TASK.format("await asyncio.sleep(0)"), {}),
        ("trio_mode = 1\n" + TASK.format("import json; return None if trio_mode else price.trio"), {}),
        ("import trio\nprice = app.task(name='price')(lambda: trio.run(trio.sleep, 0) if effects else None)", {}),
        ("import trio\n" + TASK.format("pass").replace("'price'", "'price', runtime='asyncio'"), {}),
        ("import trio\n" + TASK.format("pass"), {"runtime": "asyncio"}),
        ("import trio_shop_calls\n" + TASK.format("trio_shop_calls.count()"), {}),
        ("from trio_shop_calls import count\n" + TASK.format("count()"), {}),
        ("import trio_shop_study.calls as calls\n" + TASK.format("calls.count()"), {}),
        (TASK.format("from trio_shop_study.calls import count; count()"), {}),
        (TASK.format("if effects: import trio_shop_missing"), {}),
    ],
)
def test_other_programs_start(program, options, load):
    tasks = load(program, **options)
    with memory_broker() as broker:
        broker.run(tasks.app)
        tasks.price.submit().result(timeout=60)


SAGA = """
import shop_library

@app.task(name="refund")
def refund() -> None:
    effects.append("refund")

@tq.step(undo=refund)
async def charge() -> None:
    effects.append("charge")

@tq.step
async def ship() -> None:
    await shop_library.nap()

@app.{decorator}(name="sell", retry=tq.Retry(max_attempts=1))
async def sell() -> None:
    effects.append("run")
    {body}
"""


@pytest.mark.parametrize("decorator", ["task", "durable_task"])
@pytest.mark.parametrize(
    "body", ["await charge(); await ship()", "await charge(); await shop_library.nap()", "await shop_library.nurse()"]
)
def test_error_of_trio_in_a_library_pauses_the_task(body, decorator, load):
    program = SAGA.format(decorator=decorator, body=body)
    with memory_broker() as broker:
        before = load(program)
        worker, handle = broker.run(before.app), before.sell.submit()
        broker.advance(3600)
        assert (handle.status().state, "refund" in before.effects) == ("waiting", False)
        assert 'runtime="trio"' in broker.client.explain(handle.id).why
        assert decorator == "durable_task" or before.effects.count("run") == 1
        worker.stop()
        after = load(program, runtime="trio")
        broker.run(after.app)
        handle.result(timeout=3600)
    assert set(after.effects) == {"run"}


@pytest.mark.parametrize(
    ("runtime", "module", "advised"), [("asyncio", "trio", "trio"), ("trio", "asyncio", "asyncio")]
)
def test_error_on_a_chosen_runtime_names_the_other_one(runtime, module, advised, load):
    tasks = load(f"import {module}\n" + TASK.format(f"await {module}.sleep(1)"), runtime=runtime)
    with memory_broker() as broker:
        broker.run(tasks.app)
        with pytest.raises(TaskFailed, match=f'runtime="{advised}"'):
            tasks.price.options(retry=Retry(max_attempts=1)).submit().result(timeout=3600)
