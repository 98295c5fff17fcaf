"""Generates the CLI and configuration references from the code: ``python -m tests.tools.docs.cli_reference PAGE...``.

Text outside a page's markers is written manually and is preserved. A test compares the pages with the code, so run
`make pages` after you change a command or a setting.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer
from typer.main import get_command

from tests.tools.docs import config_reference
from tq.cli.help_layout import FILTERS, format_argument, has_filters
from tq.cli.main import new_app

MARK = "<!-- From here on: python -m tests.tools.docs.cli_reference docs/reference/cli.md -->"
COMMON = (
    "--brokers",
    "--api-key-file",
    "--api-key",
    "--ca-file",
    "--insecure",
    "--output",
    "--verbose",
    "--timeout",
    "--help",
)
"""Options that the page describes once, in its introduction."""
REPEATING = ("--watch", "--every")
"""Options that the introduction also describes, but that only some commands accept."""
EXAMPLE = re.compile(r"^Example: (tq .*)$", re.MULTILINE)


def commands() -> Iterator[tuple[str, Any]]:
    """Yield ``("queues pause", command)`` for each command in help order, including groups that run without a
    subcommand.
    """
    root: Any = get_command(new_app())
    for name, command in root.commands.items():
        subcommands = getattr(command, "commands", None)
        if subcommands is None or command.invoke_without_command:
            yield name, command
        for subname, subcommand in (subcommands or {}).items():
            if not subcommand.hidden:  # Hidden commands are aliases.
                yield f"{name} {subname}", subcommand


def examples(command: Any) -> list[str]:
    """Return the example command lines in a command's help."""
    return EXAMPLE.findall(command.help or "")


def generated() -> str:
    """Return the Markdown for all commands."""
    return "\n".join([f"{MARK}\n", *(_section(name, command) for name, command in commands())])


def renewed(page: str) -> str:
    """Return the page with its generated part replaced. Raises ``ValueError`` if it has no marker."""
    manual_text, mark, _old = page.partition(MARK)
    if mark:
        return manual_text + generated()
    manual_text, mark, rest = page.partition(config_reference.BEGIN)
    _old, end, tail = rest.partition(config_reference.END)
    if mark and end:
        return manual_text + config_reference.generated() + tail
    raise ValueError(
        f"the page contains neither the marker {MARK} nor the markers {config_reference.BEGIN} and "
        f"{config_reference.END}"
    )


def _section(name: str, command: Any) -> str:
    text = EXAMPLE.sub("", command.help or "").strip()
    text = re.sub(r"\n{3,}", "\n\n", text)
    arguments = [param for param in command.params if param.param_type_name == "argument"]
    options = [param for param in command.params if param.param_type_name == "option"]
    usage = " ".join(["tq", name, *(format_argument(param) for param in arguments)])
    lines = [f"## tq {name}\n", f"{text}\n", "```", *(examples(command) or [usage]), "```\n"]
    rows = [(f"`{format_argument(param)}`", param.help or "") for param in arguments]
    is_filtered = name != "list" and has_filters(command)
    elsewhere = FILTERS if is_filtered else frozenset()
    own = [
        param
        for param in options
        if not (param.hidden or set(param.opts) & {*COMMON, *REPEATING} or param.name in elsewhere)
    ]
    rows += [(_option(param), _help(param)) for param in own]
    if rows:
        lines += [
            "| Argument or option | Description |",
            "|---|---|",
            *(f"| {left} | {_escaped(right)} |" for left, right in rows),
            "",
        ]
    shared = [f"`{name}`" for name in REPEATING if any(name in param.opts for param in options)]
    if is_filtered:
        shared.insert(0, "the filter options of [`tq list`](#tq-list)")
    if shared:
        lines.append(f"This command also accepts {' and '.join(shared)}.\n")
    return "\n".join(lines)


def _option(param: Any) -> str:
    names = sorted([*param.opts, *param.secondary_opts], key=lambda name: (name.startswith("--no-"), name[1] != "-"))
    value = "" if param.is_flag else " " + _value(param)
    return _escaped(f"`{', '.join(names)}{value}`")


def _value(param: Any) -> str:
    if param.metavar:
        return str(param.metavar)
    is_number = isinstance(param.default, (int, float)) and not isinstance(param.default, bool)
    return "N" if is_number else "TEXT"


def _help(param: Any) -> str:
    text = param.help or ""
    default = param.default
    if default in (None, "", False, True) or not param.show_default or callable(default) or "[default" in text:
        return text
    default_value = getattr(default, "value", default)
    return (
        f"{text} [default: {default_value:g}]"
        if isinstance(default_value, float)
        else f"{text} [default: {default_value}]"
    )


def _escaped(text: str) -> str:
    return text.replace("|", "\\|").replace("\n", " ")


def main(arguments: list[str]) -> None:
    if not arguments:
        typer.echo(
            "usage: python -m tests.tools.docs.cli_reference docs/reference/cli.md docs/reference/configuration.md",
            err=True,
        )
        raise SystemExit(2)
    for page in map(Path, arguments):
        page.write_text(renewed(page.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])
