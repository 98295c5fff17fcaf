"""Nested sagas."""

from ledger import record

from tq import App, step

app = App()
proceed = app.signal("proceed")


@app.task(name="delete", queue="undo")
def delete(name: str, resource: str) -> None:
    assert create.result() == resource
    record(name, f"-{resource}")


@step(undo=delete)
def create(name: str, resource: str) -> str:
    record(name, f"+{resource}")
    return resource


@app.durable_task(name="database", tags=lambda name: [name])
def database(name: str) -> None:
    create(name, "primary")
    proceed.receive()
    create(name, "replica")


@app.durable_task(name="provision", tags=lambda name: [name], order_key=lambda name: name)
def provision(name: str) -> None:
    create(name, "network")
    database.task(name).result()
    create(name, "server")
    proceed.receive()
