"""Tests that the CLI and configuration reference pages match the code."""

import re
import shlex
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from tests.tools.docs import cli_reference, config_reference
from tq.cli.main import new_app

ROOT_COMMAND = get_command(new_app())
COMMANDS = list(cli_reference.commands())
HELP_COLUMNS = 78
"""Typer wraps longer lines on an 80-column terminal."""
DOCS = Path(__file__).parents[3] / "docs" / "reference"


@pytest.mark.parametrize("name", ["cli.md", "configuration.md"])
def test_the_page_is_up_to_date(name: str) -> None:
    text = (DOCS / name).read_text(encoding="utf-8")
    assert cli_reference.renewed(text) == text, f"python -m tests.tools.docs.cli_reference docs/{name} renews it"


def test_manual_text_is_preserved() -> None:
    page = f"by hand\n{cli_reference.MARK}\nbefore it"
    assert cli_reference.renewed(page).startswith(f"by hand\n{cli_reference.MARK}\n")
    assert "before it\n" not in cli_reference.renewed(page)
    page = f"by hand\n{config_reference.BEGIN}\nbefore it\n{config_reference.END}\nmine\n"
    assert cli_reference.renewed(page) == f"by hand\n{config_reference.generated()}\nmine\n"
    for page in ("by hand", f"{config_reference.BEGIN}\n", config_reference.END):
        with pytest.raises(ValueError, match="marker"):
            cli_reference.renewed(page)


def test_main_regenerates_a_file(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(f"mine\n{cli_reference.MARK}\n")
    cli_reference.main([str(page)])
    assert page.read_text() == "mine\n" + cli_reference.generated()
    with pytest.raises(SystemExit):
        cli_reference.main([])


@pytest.mark.parametrize(("name", "command"), COMMANDS, ids=[name for name, _command in COMMANDS])
def test_every_command_has_help_and_valid_examples(name: str, command: Any) -> None:
    assert command.help
    assert cli_reference.examples(command), "write one: Example: tq ..."
    for example in cli_reference.examples(command):
        assert len(f"  Example: {example}") <= HELP_COLUMNS, "a wrapped example cannot be copied"
        assert parsed(example.split()[1:])[: len(name.split())] == name.split(), example


def parsed(arguments: list[str]) -> list[str]:
    """Parse a command line without running it, and return its command names. Raises an error if it is invalid."""
    command: Any = ROOT_COMMAND
    context = command.make_context("tq", _unquoted(arguments))
    names = []
    while getattr(command, "commands", None) and context._protected_args:
        name, command, rest = command.resolve_command(context, [*context._protected_args, *context.args])
        names.append(name)
        context = command.make_context(name, rest, parent=context)
    return names


def _unquoted(arguments: list[str]) -> list[str]:
    """Split and unquote the arguments as a shell would."""
    return shlex.split(" ".join(arguments))


def test_hidden_options_are_not_documented() -> None:
    page = cli_reference.generated()
    for _name, command in COMMANDS:
        for param in command.params:
            assert not getattr(param, "hidden", False) or f"`{param.opts[0]} " not in page, param.opts


def test_no_argument_has_double_brackets() -> None:
    """The generator adds the brackets of an optional argument, so its metavar must have none."""
    assert "[[" not in cli_reference.generated()


@pytest.mark.parametrize(("name", "command"), COMMANDS, ids=[name for name, _command in COMMANDS])
def test_every_option_has_help(name: str, command: Any) -> None:
    for param in command.params:
        assert param.help, f"tq {name}: {param.name} has no help"


def test_invalid_example_is_detected() -> None:
    with pytest.raises(Exception, match="No such option"):
        parsed(["list", "--nonsense"])


def test_every_table_row_has_two_columns() -> None:
    for row in re.findall(r"^\|.*\|$", cli_reference.generated(), re.MULTILINE):
        assert len(re.findall(r"(?<!\\)\|", row)) == 3, row
