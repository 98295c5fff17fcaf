"""The program lists, suggests and completes commands without importing them."""

import os
import subprocess
import sys

import pytest
from typer.main import get_group
from typer.testing import CliRunner

from tests.unit.cli.fake import APP
from tq.cli.main import new_app

PRINT_IMPORTS = """
import atexit, sys
from tq.cli import program
atexit.register(lambda: print(*sys.modules, file=sys.stderr))
program()
"""


def completing(line: str) -> dict[str, str]:
    return {"_TQ_COMPLETE": "complete_bash", "COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}


def run_program(*arguments: str, **environ: str) -> tuple[list[str], set[str]]:
    """Return the words that a new process prints, and the modules that it imports."""
    command = [sys.executable, "-c", PRINT_IMPORTS, *arguments]
    done = subprocess.run(command, env=os.environ | environ, capture_output=True, text=True, timeout=60, check=True)
    return done.stdout.split(), set(done.stderr.split())


@pytest.mark.slow
@pytest.mark.parametrize(("arguments", "environ"), [(["--help"], {}), ([], completing("tq sta"))])
def test_listing_commands_imports_no_command_or_message(arguments: list[str], environ: dict[str, str]) -> None:
    words, modules = run_program(*arguments, **environ)
    assert "status" in words
    assert "tq.cli.main" in modules
    assert not {name for name in modules if name.startswith(("tq.cli.commands.", "tq.protocol.messages"))}


@pytest.mark.slow
def test_completing_an_option_imports_only_its_command() -> None:
    words, modules = run_program(**completing("tq compact --co"))
    assert "--config" in words
    assert {name for name in modules if name.startswith("tq.cli.commands.")} == {"tq.cli.commands.compact"}


def test_placeholders_have_the_order_and_summaries_of_the_commands() -> None:
    placeholders, commands = (
        [(name, command.get_short_help_str()) for name, command in get_group(app).commands.items()]
        for app in (new_app(""), APP)
    )
    assert placeholders == commands


@pytest.mark.parametrize("line", ["--help", "lst", "-- status --help", "-- queues pauze"])
def test_placeholders_do_not_change_the_output(line: str) -> None:
    arguments = line.split()
    actual, expected = (CliRunner().invoke(app, arguments) for app in (new_app(arguments[0]), APP))
    assert (actual.exit_code, actual.output) == (expected.exit_code, expected.output)
