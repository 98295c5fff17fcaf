"""How an answer is printed: a table for people, TSV for pipes, one JSON or YAML document for programs.

Bytes in JSON and YAML: ``{"text": ...}`` where they are UTF-8, else ``{"base64": ...}``. Times are epoch seconds there;
in pipes UTC; on a terminal, how long ago.
"""

from __future__ import annotations

import base64
import json
import sys
from collections.abc import Collection, Sequence
from typing import Any

import typer

from tq.cli import times
from tq.cli.base import CliEnv, Format
from tq.cli.console import can_encode, echo, echo_fields, escape_line, print_message, sanitize, sanitize_json, wrap_text

Row = dict[str, Any]

STATE_COLOURS = {
    "pending": "yellow", "scheduled": "blue", "waiting": "blue", "running": "cyan", "cancelling": "magenta",
    "completed": "green", "dead": "red", "cancelled": "magenta", "expired": "magenta", "skipped": "magenta",
}  # fmt: skip
HIDDEN_WHEN_ZERO = ("attempt", "crashes", "snoozes", "waiting", "completed")
"""Not worth a place on a terminal then."""
ID_COLUMNS = ("id", "operation")
"""First columns that are shortened to their first digits, where others have no room."""
ID_CELLS = (18, 23)
"""Of a UUID: its time and 12 bits more, 14 bits more."""
PATH_COLUMNS = ("place", "type", "types")
"""They begin with a folder or a module, and end with what tells them apart."""
UNSHORTENED_COLUMNS = ("state", "next", "next_utc")
"""Texts that are never shortened."""
TITLES = {
    "dead_keep": "keep dead", "facts": "details", "finished_keep": "keep finished", "first_at": "first seen",
    "heard_at": "last seen", "last_at": "last seen", "looked": "examined", "opened_at": "connected", "place": "location",
    "slow": "p95", "standing": "membership", "took": "duration", "used_at": "last used", "verb": "action",
}  # fmt: skip
"""Terminal titles for columns whose field name is unclear. Piped output keeps the field names."""
VALUE_CELLS_MAX = 400
"""More of a payload or result is not shown on a terminal."""


def print_document(value: Any, form: Format) -> None:
    """One document on standard output."""
    if form is Format.YAML:
        from tq.cli.output import yaml_text

        text = yaml_text.dump(value)
        echo((text if can_encode(text) else yaml_text.dump(value, ascii=True)).rstrip("\n"))
    else:
        echo(_dump_json(value, indent=2))


def print_json_line(value: Any) -> None:
    """One JSON document on a line of its own, for streams."""
    echo(_dump_json(value))


def _dump_json(value: Any, indent: int | None = None) -> str:
    text = sanitize_json(json.dumps(value, ensure_ascii=False, indent=indent))
    return text if can_encode(text) else json.dumps(value, indent=indent)


def print_rows(
    world: CliEnv,
    form: Format,
    found: Sequence[Row],
    columns: Sequence[str],
    shown: Sequence[str] | None = None,
    lines_max: int | None = None,
    *,
    wide: bool = False,
    unshortened: Collection[str] = (),
) -> None:
    """A list of records.

    columns: of the lines in a pipe; JSON and YAML have all of each record. shown: those of the table on a terminal, in
    the order of their weight (``table.py``). lines_max: so many lines of a terminal it may take.
    """
    if form is not Format.TABLE:
        print_document(list(found), form)
    elif world.is_terminal():
        _print_table(
            world, found, shown or columns, lines_max, sys.maxsize if wide else world.terminal_size()[0], unshortened
        )
    else:
        echo("\t".join(columns))
        for row in found:
            cells = [format_cell(name, row.get(name)) for name in columns]
            echo("\t".join(text.replace("\t", " ").replace("\n", " ") for text in cells))


def print_record(
    world: CliEnv, form: Format, value: Row, names: Sequence[str] | None = None, lines_max: int | None = None
) -> None:
    """One record: a line for each field that says something. lines_max: so many lines of a terminal it may take."""
    if form is not Format.TABLE:
        print_document(value, form)
        return
    on_terminal = world.is_terminal()
    fields = [(name, format_cell(name, value.get(name))) for name in names or list(value)]
    fields = [
        (name, text)
        for name, text in fields
        if text != ""
        and not (on_terminal and (value[name] is False or (name in HIDDEN_WHEN_ZERO and value[name] == 0)))
    ]
    cut = fields if lines_max is None or not on_terminal else fields[: max(1, lines_max)]
    width = max((len(name) for name, _text in fields), default=0)
    for name, text in cut:
        if not on_terminal:
            echo_fields(name, text)
            continue
        item = value[name]
        since = f"  ({_format_relative_time(item, world)})" if name.endswith("_at") and isinstance(item, float) else ""
        colour = STATE_COLOURS.get(text) if name == "state" else None
        print_styled(world, f"{name:<{width}}  {colourize(world, _truncate_value(text), colour)}{since}")
    report_hidden(len(fields) - len(cut), [])


def _format_relative_time(epoch: float, world: CliEnv) -> str:
    text = times.format_age(epoch, world.now())
    return text if text.startswith("in ") else f"{text} ago"


def _truncate_value(text: str) -> str:
    """What a terminal bears of it."""
    cut = escape_line(text[: VALUE_CELLS_MAX + 1])
    if len(text) <= VALUE_CELLS_MAX:
        return cut
    return f"{cut[:VALUE_CELLS_MAX]}… ({len(text):,} characters; use --output json to see all)"


def format_cell(name: str, value: Any) -> str:
    """A value as a table has it; what says nothing is empty."""
    if value is None or value == [] or value == {}:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float) and name.endswith("_at"):
        return times.format_timestamp(value)
    if isinstance(value, float):
        return f"{value:g}"
    if isinstance(value, dict) and set(value) == {"text"}:
        return str(value["text"])
    if isinstance(value, dict) and set(value) == {"base64"}:
        return f"base64:{value['base64']}"
    if isinstance(value, (list, tuple)) and all(isinstance(item, str) for item in value):
        return ",".join(value)
    if isinstance(value, (dict, list, tuple)):
        return json.dumps(value, ensure_ascii=False)
    return str(value)


def print_styled(world: CliEnv, text: str = "", *, nl: bool = True) -> None:
    """Write a line that may contain ``painted`` parts. Callers pass users' text through ``one_line`` first."""
    echo(sanitize(text, keep_colours=world.is_terminal()), nl=nl, raw=True)


def print_wrapped(world: CliEnv, text: str, indent: int = 0) -> None:
    """Write a sentence, wrapped on a terminal. Its later lines are indented, so that none looks like a new item."""
    text = text.replace("\t", " ").replace("\n", "\n" + " " * max(2, indent))
    print_styled(world, wrap_text(text, world.terminal_size()[0], indent) if world.is_terminal() else text)


def colourize(world: CliEnv, text: str, colour: str | None, *, bold: bool = False) -> str:
    """In colour, where that is wanted."""
    if not world.has_colour() or (colour is None and not bold):
        return text
    return typer.style(text, fg=colour, bold=bold or None)


def format_short_error(error: Sequence[str] | None) -> str:
    """``Away: no disk is there``, of a class with its module; empty if there is none.
    ``--error`` finds it without the module, too."""
    if not error:
        return ""
    kind, message = error[0].rpartition(".")[2], error[1] if len(error) > 1 else ""
    return f"{kind}: {message}" if message else kind


def bytes_to_json(value: bytes | None) -> Any:
    """Bytes for JSON and YAML."""
    if value is None:
        return None
    try:
        return {"text": value.decode()}
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(value).decode()}


def to_json(value: Any, name: str = "") -> Any:
    """A record of the client, or a part of one, as JSON has it."""
    from tq.client.to_json import to_json_value

    return to_json_value(value, bytes_to_json, name)


# ---- tables on a terminal ----------------------------------------------------------------------------


def _print_table(
    world: CliEnv,
    found: Sequence[Row],
    names: Sequence[str],
    lines_max: int | None,
    width: int,
    unshortened: Collection[str],
) -> None:
    from tq.cli.output.table import Cell, Column, lay_out

    cut = found if lines_max is None else found[: max(1, lines_max - 1)]
    cells = [[Cell(*_format_terminal_cell(world, name, row.get(name))) for name in names] for row in cut]
    columns = [_describe_column(name, [row.get(name) for row in cut], unshortened) for name in names]
    drawn = lay_out([Column(*column) for column in columns], cells, width)
    if drawn.hidden and names[0] in ID_COLUMNS:
        short = abbreviate_ids([row[0].text for row in cells])
        cells = [[Cell(id), *row[1:]] for id, row in zip(short, cells, strict=True)]
        drawn = lay_out([Column(*column) for column in columns], cells, width)
    hidden = _describe_hidden_columns(drawn.hidden)
    lines_more = wrap_text(hidden, width).count("\n")
    if lines_max is not None and lines_more and len(found) + 1 + lines_more > lines_max:
        cut = found[: max(1, lines_max - 1 - lines_more)]
        drawn.lines[len(cut) + 1 :] = []
    for pieces in drawn.lines:
        texts = [piece.text for piece in pieces]
        texts[-1] = texts[-1].rstrip()
        styles = [piece.style for piece in pieces]
        print_styled(
            world, "".join(_apply_style(world, text, style) for text, style in zip(texts, styles, strict=True))
        )
    report_hidden(len(found) - len(cut), drawn.hidden)


def abbreviate_ids(ids: Sequence[str]) -> list[str]:
    """Enough to tell them apart, and for any command."""
    cells = next((cells for cells in ID_CELLS if len({id[:cells] for id in ids}) == len(ids)), None)
    return [id[:cells] for id in ids]


def _describe_hidden_columns(columns: Sequence[str]) -> str:
    return f"hidden columns: {', '.join(columns)}. Widen the terminal or use --output json" if columns else ""


def report_hidden(rows: int, columns: Sequence[str]) -> None:
    """What the terminal had no room for."""
    if rows:
        print_message(f"{rows:,} more not shown: terminal too short")
    if columns:
        print_message(_describe_hidden_columns(columns))


def _apply_style(world: CliEnv, text: str, style: str | None) -> str:
    return colourize(world, text, None, bold=True) if style == "bold" else colourize(world, text, style)


def _describe_column(name: str, values: Sequence[Any], unshortened: Collection[str]) -> tuple[str, bool, bool, bool]:
    """Title, whether it is a text that may be shortened, whether it is of numbers, whether the end matters most."""
    is_number = all(
        isinstance(value, (int, float)) and not isinstance(value, bool) for value in values if value is not None
    )
    is_text = not is_number and name not in UNSHORTENED_COLUMNS and name not in unshortened
    return (
        TITLES.get(name) or name.removesuffix("_at").removesuffix("_total").replace("_", " "),
        is_text,
        is_number and not name.endswith("_at"),
        name in PATH_COLUMNS,
    )


def _format_terminal_cell(world: CliEnv, name: str, value: Any) -> tuple[str, str | None]:
    if isinstance(value, float) and name.endswith("_at"):
        return times.format_age(value, world.now()), None
    if value == 0 and name in HIDDEN_WHEN_ZERO:
        return "", None
    text = sanitize(format_cell(name, value))
    return text, STATE_COLOURS.get(text) if name == "state" else None
