"""The layout of ``--help``."""

import re

import pytest
from typer.testing import CliRunner

from tests.tools.docs import cli_reference
from tq.cli.main import COMMANDS, new_app


def help_of(*arguments: str) -> str:
    result = CliRunner().invoke(new_app(*arguments[:1]), [*arguments, "--help"])
    assert result.exit_code == 0
    return result.stdout


def test_every_command_is_listed_exactly_once() -> None:
    listed = re.findall(r"^  ([a-z][a-z-]*)  ", help_of(), re.MULTILINE)
    assert sorted(listed) == sorted(COMMANDS)


@pytest.mark.parametrize("name", ["retry", "queues", "queues pause"])
def test_connection_options_have_their_own_section(name: str) -> None:
    before, connection = help_of(*name.split()).split("Connection options:")
    assert "--brokers" in connection
    assert "--brokers" not in before
    assert "--output" not in connection


def test_help_shows_no_python_types_or_repeated_defaults() -> None:
    for name, _command in cli_reference.commands():
        shown = help_of(*name.split())
        assert not re.search(r"<(str|int|float|list|path)", shown, re.IGNORECASE), name
        assert not re.search(r"\[default:[^\]]*\]\.?\s+\[default:", shown), name
