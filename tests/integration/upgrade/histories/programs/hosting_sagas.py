"""Nested sagas. They declare ``wait_for_cleanup`` if the environment has ``WAITS_FOR_CLEANUP``, which needs 0.8.0."""

import os

from ledger import record

from tq import App, step

app = App()
proceed = app.signal("proceed")
OPTIONS = {"wait_for_cleanup": True} if "WAITS_FOR_CLEANUP" in os.environ else {}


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
