# pyright: strict
"""Durable code that must also pass pyright's strict mode."""

from typing import Literal, TypeAliasType

from tq import App, Promise, Signal, step

app = App()
Command = TypeAliasType("Command", Literal["pause", "resume"])
command: Signal[Command] = app.signal("command", Command)
decision: Promise[Command] = app.promise("decision", Command)


def by_name(name: str) -> str:
    return name


@app.task
async def delete(name: str, size: int) -> None: ...


class Provider:
    @step(undo=delete, key=by_name)
    async def create(self, name: str, size: int) -> str:
        return name

    @step(undo=delete)
    def create_blocking(self, name: str, size: int) -> str:
        return name


@app.durable_task(wait_for_cleanup=True, order_key=by_name)
async def provision(name: str) -> Command:
    await Provider().create(name, 1)
    return await command.areceive()
