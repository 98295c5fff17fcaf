"""Nested sagas for ``test_cleanup.py``. They have ``wait_for_cleanup`` if the installed version of tq supports it."""

import inspect
from pathlib import Path

from tq import App, step

app = App()
proceed = app.signal("proceed")
OPTIONS = {"wait_for_cleanup": True} if "wait_for_cleanup" in inspect.signature(app.durable_task).parameters else {}


def record(name: str, effect: str) -> None:
    with Path(f"{name}.ledger").open("a") as ledger:
        print(effect, file=ledger)


@app.task(name="delete", queue="undo")
def delete(name: str, resource: str) -> None:
    assert create.result() == resource
    record(name, f"-{resource}")


@step(undo=delete)
def create(name: str, resource: str) -> str:
    record(name, f"+{resource}")
    return resource


@app.durable_task(name="database", tags=lambda name: [name], **OPTIONS)
def database(name: str) -> None:
    create(name, "primary")
    proceed.receive()
    create(name, "replica")


@app.durable_task(name="provision", tags=lambda name: [name], order_key=lambda name: name, **OPTIONS)
def provision(name: str) -> None:
    create(name, "network")
    database.task(name).result()
    create(name, "server")
    proceed.receive()
