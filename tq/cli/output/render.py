"""Prints results as a table on a terminal, as tab-separated values in a pipe, or as JSON or YAML.

JSON and YAML represent bytes as ``{"text": ...}`` if they are UTF-8, and otherwise as ``{"base64": ...}``. Times are
Unix timestamps in JSON and YAML, UTC timestamps in a pipe, and relative times on a terminal.
"""

import base64
import json
import sys
from collections.abc import Collection, Sequence
from typing import Any

import typer

from tq.cli import times
from tq.cli.base import CliEnv, Format
from tq.cli.console import can_encode, echo, echo_fields, escape_line, print_message, sanitize, sanitize_json, wrap_text
from tq.model.views import AttemptError
lazy from tq.cli.output import yaml_text
lazy from tq.cli.output.table import Cell, Column, lay_out
lazy from tq.client.to_json import to_json_value

Row = dict[str, Any]

STATE_COLOURS = {
    "pending": "yellow",
    "scheduled": "blue",
    "waiting": "blue",
    "running": "cyan",
    "cancelling": "magenta",
    "completed": "green",
    "dead": "red",
    "cancelled": "magenta",
    "expired": "magenta",
    "skipped": "magenta",
}
HIDDEN_WHEN_ZERO = ("attempt", "crashes", "snoozes", "waiting", "completed")
"""Fields that a terminal omits when they are zero."""
ID_COLUMNS = ("id", "operation")
"""First columns that are abbreviated to a prefix if other columns would not fit."""
ABBREVIATED_ID_LENGTHS = (18, 23)
"""The lengths of an abbreviated UUID: its timestamp plus 12 random bits, or plus another 14."""
PATH_COLUMNS = ("place", "type", "types")
"""Columns that are shortened at the front, because they start with a directory or module name."""
UNSHORTENED_COLUMNS = ("state", "next", "next_utc")
"""Columns that are never shortened in any table."""
TITLES = {
    "dead_keep": "keep dead",
    "facts": "details",
    "finished_keep": "keep finished",
    "first_at": "first seen",
    "heard_at": "last seen",
    "last_at": "last seen",
    "looked": "examined",
    "opened_at": "connected",
    "place": "location",
    "slow": "p95",
    "standing": "membership",
    "took": "duration",
    "used_at": "last used",
    "verb": "action",
}
"""Terminal titles for columns whose field name is unclear. Piped output keeps the field names."""
VALUE_CELLS_MAX = 400
"""The maximum length of a payload or result on a terminal."""


def print_document(value: Any, output: Format) -> None:
    """Print one JSON or YAML document."""
    if output is Format.YAML:
        text = yaml_text.dump(value)
        echo((text if can_encode(text) else yaml_text.dump(value, ascii=True)).rstrip("\n"))
    else:
        echo(_dump_json(value, indent=2))


def print_json_line(value: Any) -> None:
    """Print a JSON document on a single line, for streaming output."""
    echo(_dump_json(value))


def _dump_json(value: Any, indent: int | None = None) -> str:
    """Encode JSON, escaping non-ASCII characters only if standard output cannot encode them."""
    # `sanitize_json` makes the text safe to print on a terminal.
    text = sanitize_json(json.dumps(value, ensure_ascii=False, indent=indent))
    return text if can_encode(text) else json.dumps(value, indent=indent)


def print_rows(
    env: CliEnv,
    output: Format,
    rows: Sequence[Row],
    columns: Sequence[str],
    terminal_columns: Sequence[str] | None = None,
    lines_max: int | None = None,
    *,
    wide: bool = False,
    unshortened: Collection[str] = (),
) -> None:
    """Print a list of records. JSON and YAML include every field.

    Args:
        columns: The columns in a pipe.
        terminal_columns: The columns on a terminal, most important first. Defaults to ``columns``.
        lines_max: The maximum number of terminal lines to use.
        wide: Whether to ignore the terminal's width, so that nothing is shortened or hidden.
        unshortened: Columns that are hidden rather than shortened.
    """
    if output is not Format.TABLE:
        print_document(list(rows), output)
    elif env.is_terminal():
        _print_table(
            env,
            rows,
            terminal_columns or columns,
            lines_max,
            sys.maxsize if wide else env.terminal_size()[0],
            unshortened,
        )
    else:
        echo("\t".join(columns))
        for row in rows:
            cells = [format_cell(name, row.get(name)) for name in columns]
            echo("\t".join(text.replace("\t", " ").replace("\n", " ") for text in cells))


def print_record(
    env: CliEnv, output: Format, value: Row, names: Sequence[str] | None = None, lines_max: int | None = None
) -> None:
    """Print one record with a line for each non-empty field, using at most ``lines_max`` lines of a terminal."""
    if output is not Format.TABLE:
        print_document(value, output)
        return
    on_terminal = env.is_terminal()
    # Format the fields and drop the empty ones. A terminal also omits false flags, and counts whose zero is
    # uninteresting.
    fields = [(name, format_cell(name, value.get(name))) for name in names or list(value)]
    fields = [
        (name, text)
        for name, text in fields
        if text != ""
        and not (on_terminal and (value[name] is False or (name in HIDDEN_WHEN_ZERO and value[name] == 0)))
    ]
    visible_fields = fields if lines_max is None or not on_terminal else fields[: max(1, lines_max)]
    width = max((len(name) for name, _text in fields), default=0)
    for name, text in visible_fields:
        if not on_terminal:
            echo_fields(name, text)
            continue
        item = value[name]
        relative_time = (
            f"  ({_format_relative_time(item, env)})" if name.endswith("_at") and isinstance(item, float) else ""
        )
        colour = STATE_COLOURS.get(text) if name == "state" else None
        print_styled(env, f"{name:<{width}}  {colourize(env, _truncate_value(text), colour)}{relative_time}")
    report_hidden(len(fields) - len(visible_fields), [])


def _format_relative_time(epoch: float, env: CliEnv) -> str:
    return times.format_age(epoch, env.now(), past_suffix=" ago")


def _truncate_value(text: str) -> str:
    escaped = escape_line(text[: VALUE_CELLS_MAX + 1])
    if len(text) <= VALUE_CELLS_MAX:
        return escaped
    return f"{escaped[:VALUE_CELLS_MAX]}… ({len(text):,} characters; use --output json to see all)"


def format_cell(name: str, value: Any) -> str:
    """Format a value for a table. None and empty collections become an empty string."""
    if value is None or value == [] or value == {}:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float) and name.endswith("_at"):
        return times.format_timestamp(value)
    if isinstance(value, float):
        return f"{value:g}"
    # Binary data, such as a payload, is represented as {"text": ...} or {"base64": ...}.
    if isinstance(value, dict) and set(value) == {"text"}:
        return str(value["text"])
    if isinstance(value, dict) and set(value) == {"base64"}:
        return f"base64:{value['base64']}"
    if isinstance(value, (list, tuple)) and all(isinstance(item, str) for item in value):
        return ",".join(value)
    if isinstance(value, (dict, list, tuple)):
        return json.dumps(value, ensure_ascii=False)
    return str(value)


def print_styled(env: CliEnv, text: str = "", *, nl: bool = True) -> None:
    """Write a line that may contain colours. Callers must pass untrusted text through ``escape_line`` first."""
    echo(sanitize(text, keep_colours=env.is_terminal()), nl=nl, raw=True)


def print_wrapped(env: CliEnv, text: str, indent: int = 0) -> None:
    """Write a sentence, wrapped on a terminal. Its later lines are indented, so that none looks like a new item."""
    text = text.replace("\t", " ").replace("\n", "\n" + " " * max(2, indent))
    print_styled(env, wrap_text(text, env.terminal_size()[0], indent) if env.is_terminal() else text)


def colourize(env: CliEnv, text: str, colour: str | None, *, bold: bool = False) -> str:
    """Apply a colour or bold style, if the terminal uses colour."""
    if not env.has_colour() or (colour is None and not bold):
        return text
    return typer.style(text, fg=colour, bold=bold or None)


def format_short_error(error: Sequence[str] | None) -> str:
    """Format an error as ``Class: message`` without the class's module, or return an empty string for no error."""
    if not error:
        return ""
    decoded = AttemptError.decode(error)
    _module, _dot, class_name = decoded.type.rpartition(".")
    return f"{class_name}: {decoded.message}" if decoded.message else class_name


def bytes_to_json(value: bytes | None) -> Any:
    """Represent bytes as text if they are UTF-8, and otherwise as base64."""
    if value is None:
        return None
    try:
        return {"text": value.decode()}
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(value).decode()}


def to_json(value: Any, name: str = "") -> Any:
    """Convert a record that the client returned, or one of its fields, to JSON-compatible values.

    Bytes become ``{"text": ...}`` or ``{"base64": ...}``. For a single field, pass its ``name``, because a fencing
    token is recognized by its name and converted specially.
    """
    return to_json_value(value, bytes_to_json, name)


# ---- tables on a terminal ----------------------------------------------------------------------------


def _print_table(
    env: CliEnv,
    rows: Sequence[Row],
    names: Sequence[str],
    lines_max: int | None,
    width: int,
    unshortened: Collection[str],
) -> None:
    """Print a table that fits ``width`` columns and ``lines_max`` lines, and report what it hides."""
    visible_rows = rows if lines_max is None else rows[: max(1, lines_max - 1)]
    cells = [[Cell(*_format_terminal_cell(env, name, row.get(name))) for name in names] for row in visible_rows]
    columns = [_build_column(name, [row.get(name) for row in visible_rows], unshortened) for name in names]
    layout = lay_out(columns, cells, width)
    # Some columns do not fit. Abbreviate the IDs in the first column to make room for them.
    if layout.hidden and names[0] in ID_COLUMNS:
        short_ids = abbreviate_ids([row[0].text for row in cells])
        cells = [[Cell(id), *row[1:]] for id, row in zip(short_ids, cells, strict=True)]
        layout = lay_out(columns, cells, width)
    hidden_note = _describe_hidden_columns(layout.hidden)
    extra_note_lines = wrap_text(hidden_note, width).count("\n")
    # The note about hidden columns wraps onto extra lines, so drop rows to stay within the height.
    if lines_max is not None and extra_note_lines and len(rows) + 1 + extra_note_lines > lines_max:
        visible_rows = rows[: max(1, lines_max - 1 - extra_note_lines)]
        layout.lines[len(visible_rows) + 1 :] = []
    for pieces in layout.lines:
        texts = [piece.text for piece in pieces]
        texts[-1] = texts[-1].rstrip()
        styles = [piece.style for piece in pieces]
        print_styled(env, "".join(_apply_style(env, text, style) for text, style in zip(texts, styles, strict=True)))
    report_hidden(len(rows) - len(visible_rows), layout.hidden)


def abbreviate_ids(ids: Sequence[str]) -> list[str]:
    """Shorten IDs to the shortest standard length that keeps them distinct, or leave them whole if there is none.

    Commands accept such prefixes in place of an ID.
    """
    for length in ABBREVIATED_ID_LENGTHS:
        prefixes = [id[:length] for id in ids]
        if len(set(prefixes)) == len(ids):
            return prefixes
    return list(ids)


def _describe_hidden_columns(columns: Sequence[str]) -> str:
    return f"hidden columns: {', '.join(columns)}. Widen the terminal or use --output json" if columns else ""


def report_hidden(row_count: int, columns: Sequence[str]) -> None:
    """Tell the user how many rows and which columns did not fit on the terminal."""
    if row_count:
        print_message(f"{row_count:,} more not shown: terminal too short")
    if columns:
        print_message(_describe_hidden_columns(columns))


def _apply_style(env: CliEnv, text: str, style: str | None) -> str:
    return colourize(env, text, None, bold=True) if style == "bold" else colourize(env, text, style)


def _build_column(name: str, values: Sequence[Any], unshortened: Collection[str]) -> Column:

    is_number = all(
        isinstance(value, (int, float)) and not isinstance(value, bool) for value in values if value is not None
    )
    is_timestamp = name.endswith("_at")  # A timestamp is a number too, but is displayed as an age.
    return Column(
        TITLES.get(name) or name.removesuffix("_at").removesuffix("_total").replace("_", " "),
        can_shorten=not is_number and name not in UNSHORTENED_COLUMNS and name not in unshortened,
        is_right_aligned=is_number and not is_timestamp,
        keeps_end=name in PATH_COLUMNS,
    )


def _format_terminal_cell(env: CliEnv, name: str, value: Any) -> tuple[str, str | None]:
    """Return a cell's text and colour."""
    if isinstance(value, float) and name.endswith("_at"):
        return times.format_age(value, env.now()), None
    if value == 0 and name in HIDDEN_WHEN_ZERO:
        return "", None
    text = sanitize(format_cell(name, value))
    return text, STATE_COLOURS.get(text) if name == "state" else None
