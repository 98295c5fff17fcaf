"""A program that does what applications and operators can do on Windows. It fails on the first thing that does not.

It needs a broker at TQ_BROKERS, and a worker for the ``tasks`` module in the current directory.
"""

import asyncio
import importlib
import os
import warnings
from pathlib import Path

import tasks
from typer.testing import CliRunner

from tq import AsyncClient, Client, testing
from tq.cli.main import new_app

UNIX_COMMANDS = [
    ["bench"],
    ["broker"],
    ["cluster", "rebuild", "--config", "key"],
    ["dev"],
    ["doctor", "--config", "key"],
    ["restore", "copy.backup", "--config", "key"],
    ["worker", "tasks"],
]
LIBRARY_MODULES = [
    "tq.testing.plugin",
    "tq.testing.replay",
    "tq.contrib.outbox",
    "tq.contrib.celery_transport.transport",
]


async def submit_asynchronously() -> None:
    async with AsyncClient() as client:
        task = await client.submit("tasks.square", b'{"number": 4}')
        assert (await client.wait(task.id, timeout=30)).result == b"16"
        await client.submit("large", bytes(8_000_000), queue="unserved")  # This overflows the socket's buffer.


def use_clients() -> None:
    assert [tasks.square.submit(number).result(timeout=30) for number in range(5)] == [0, 1, 4, 9, 16]
    asyncio.run(submit_asynchronously())
    key_file = Path("key")
    key_file.write_text("name:a long enough password")
    key_file.chmod(0o666)  # Windows reports this mode for every file.
    with warnings.catch_warnings(action="error"):
        Client(api_key=key_file).close()


def use_commands() -> None:
    app, runner = new_app(), CliRunner()
    for arguments in (
        ["list"],
        ["backup", "copy.backup"],
        ["backup", "copy.backup"],
        ["backup", "--verify", "copy.backup"],
    ):
        result = runner.invoke(app, arguments, catch_exceptions=False)
        assert result.exit_code == 0, (arguments, result.output)
    assert not os.path.exists("copy.backup.new")
    for arguments in UNIX_COMMANDS:
        result = runner.invoke(app, arguments, catch_exceptions=False)
        assert (result.exit_code, "WSL 2" in result.output) == (2, True), (arguments, result.output)


def use_testing_tools() -> None:
    with testing.inline(tasks.app):
        assert tasks.durable_square.submit(5).result() == 25


if __name__ == "__main__":
    for module in LIBRARY_MODULES:
        importlib.import_module(module)
    use_clients()
    use_commands()
    use_testing_tools()
