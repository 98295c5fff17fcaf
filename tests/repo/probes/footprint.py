"""Runs a ``tq`` command, or without arguments an embedded queue, and finds out what tq replaces in the process."""

import asyncio
import importlib
import json
import logging
import signal
import sys
from pathlib import Path

import structlog

LIBRARIES = {*sys.stdlib_module_names, "anyio", "pysyncobj", "structlog", "trio"}
# A replacement is visible only in a module that was imported before tq. `typing_extensions` patches `typing`.
PRELOADED = """anyio atexit concurrent.futures.process concurrent.futures.thread faulthandler gc logging.config
logging.handlers multiprocessing.pool pysyncobj queue random socket ssl subprocess threading trio typing_extensions uuid
warnings"""
DATA = {
    "logging.lastResort",
    "sys.stderr",
    "sys.stdin",
    "sys.stdout",
    "trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING",
    "trio._core._run._r",
}


def list_methods(name: str, owner: object) -> dict[str, object]:
    members = dict(getattr(owner, "__dict__", {}))
    return {f"{name}.{key}": value for key, value in members.items() if callable(value) or hasattr(value, "__get__")}


def snapshot_process() -> dict[str, object]:
    state: dict[str, object] = {number.name: signal.getsignal(number) for number in signal.Signals}
    state |= {"sys.meta_path": list(sys.meta_path), "sys.path_hooks": list(sys.path_hooks)}
    state |= {"sys.stdout.write": sys.__stdout__.write, "sys.stderr.write": sys.__stderr__.write}
    state["faulthandler"] = sys.modules["faulthandler"].is_enabled()
    for name, module in sys.modules.copy().items():
        if name.partition(".")[0] in LIBRARIES:
            for key, value in dict(vars(module)).items():
                if callable(value) or f"{name}.{key}" in DATA:
                    state[f"{name}.{key}"] = value
                if isinstance(value, type) and value.__module__ == name:
                    state |= list_methods(f"{name}.{value.__qualname__}", value)
    return state


def snapshot_loop() -> dict[str, object]:
    loop = asyncio.get_running_loop()
    methods = {f"loop.{name}": value for name in dir(type(loop)) if callable(value := getattr(loop, name))}
    return methods | {
        "loop.set_task_factory": loop.get_task_factory(),
        "loop.set_exception_handler": loop.get_exception_handler(),
    }


def list_changes(before: dict[str, object], after: dict[str, object]) -> list[str]:
    return [name for name, value in before.items() if after.get(name) != value]


for module_name in PRELOADED.split():
    importlib.import_module(module_name)
ORIGINAL = snapshot_process()

import tq  # noqa: E402  # The snapshot must come first.

app = tq.App()


@tq.step
async def list_replacements() -> list[str]:
    logging.getLogger("probe").warning("a line")
    structlog.get_logger().warning("a line")
    return list_changes(ORIGINAL, snapshot_process())


@app.durable_task(name="inspect")
async def inspect() -> list[str]:
    return await list_replacements()


async def run_embedded() -> list[str]:
    loop = snapshot_loop()
    async with app.embedded("queue"):
        handle = await inspect.asubmit()
        return await handle.aresult() + list_changes(loop, snapshot_loop())


def run() -> None:
    if sys.argv[1:]:
        from tq.cli.main import main

        sys.modules[__spec__.name] = sys.modules[__name__]  # A second import would take a new snapshot.
        sys.exit(main())
    stages = {"imported": list_changes(ORIGINAL, snapshot_process())}
    # `asyncio.run` would install its own handler for SIGINT.
    stages["embedded"] = asyncio.new_event_loop().run_until_complete(run_embedded())
    stages["stopped"] = list_changes(ORIGINAL, snapshot_process())
    Path("stages.json").write_text(json.dumps(stages), "utf-8")


if __name__ == "__main__":
    run()
