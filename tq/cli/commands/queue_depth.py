"""``tq queue-depth``: chart the pending tasks of each queue."""

from typing import Any

import typer
lazy from rich.cells import cell_len

from tq.cli import times
from tq.cli.base import (
    DEFAULT_OPTIONS,
    CliEnv,
    CommonOptions,
    Every,
    Format,
    Watch,
    connect,
    get_env,
    parse_watch_interval,
)
from tq.cli.commands.queues import NO_QUEUES, queue_to_json
from tq.cli.console import print_message, sanitize
from tq.cli.output import render
from tq.cli.output.watch import fetch_and_print
lazy from tq.cli.output.table import Cell, Column, TableLayout, lay_out, shorten

PRIORITY_RANGES = ("high", "normal", "low")
RANGE_CHARS = {"high": "█", "normal": "▓", "low": "░"}
RANGE_COLOURS = {"high": "red", "normal": "blue", "low": "cyan"}
PIPE_COLUMNS = ("name", *PRIORITY_RANGES, "pending_total", "scheduled", "waiting", "running", "oldest_ready_age")
TERMINAL_COLUMNS = ("pending_total", *PRIORITY_RANGES, "running", "oldest", "scheduled", "waiting")
"""The columns between the queue name and the bar."""


def depth(
    context: typer.Context, watch: Watch = False, every: Every = None, common: CommonOptions = DEFAULT_OPTIONS
) -> None:
    """Show a bar chart of the pending tasks in each queue, split into high, normal and low priority.

    Example: tq queue-depth --watch --every 2s
    """
    env = get_env(context)
    every_s = parse_watch_interval(watch, every)
    with connect(context, common) as client:
        fetch_and_print(
            env,
            common.output,
            every_s,
            fetch=client.queues,
            to_json=lambda queues: [queue_to_json(queue) for queue in queues],
            print_table=lambda queues, lines_max: _print_depths(env, queues, lines_max),
        )


def _print_depths(env: CliEnv, queues: list[Any], lines_max: int | None) -> None:
    rows = [queue_to_json(queue) for queue in queues]
    for row, queue in zip(rows, queues, strict=True):
        row.update({priority_range: queue.pending.get(priority_range, 0) for priority_range in PRIORITY_RANGES})
    if not env.is_terminal():
        render.print_rows(env, Format.TABLE, rows, PIPE_COLUMNS)
    elif rows:
        _print_chart(env, rows, lines_max)
    if not rows:
        print_message(NO_QUEUES)


BAR_CELLS_MIN = 16
"""The minimum width of the bars. On a narrower terminal, only the numbers are shown."""
NAME_CELLS_MAX = 24
LEGEND_CELLS = 22


def _print_chart(env: CliEnv, rows: list[dict[str, Any]], lines_max: int | None) -> None:
    """Print a table of queue depths with a bar after each row, or without bars if the terminal is too narrow.

    The legend goes in the header line if it fits, and otherwise below the table. ``lines_max`` limits the table's
    height.
    """
    # Leave two lines for text other than the rows, such as the header.
    visible_rows = rows if lines_max is None else rows[: max(1, lines_max - 2)]
    width = env.terminal_size()[0]
    for row in visible_rows:
        row["oldest"] = (
            times.format_duration(max(row["oldest_ready_age"], row["oldest_blocked_age"]))
            if row["pending_total"]
            else ""
        )
    columns = [Column("queue")] + [
        Column(name.replace("_total", ""), is_right_aligned=True) for name in TERMINAL_COLUMNS
    ]
    cells = [
        [
            Cell(shorten(sanitize(row["name"]), min(NAME_CELLS_MAX, width // 3))),
            *(Cell("" if row[name] in (0, "") else render.format_cell(name, row[name])) for name in TERMINAL_COLUMNS),
        ]
        for row in visible_rows
    ]
    # Leave space for the shortest bar, and for the two spaces before it.
    layout = lay_out(columns, cells, max(1, width - BAR_CELLS_MIN - 2))
    if layout.hidden:  # Drop the bars rather than a column of numbers.
        _print_table(env, lay_out(columns, cells, width), len(rows) - len(visible_rows))
        return
    table_width = sum(cell_len(piece.text) for piece in layout.lines[0])
    largest = max(row["pending_total"] for row in visible_rows)
    # Each priority range can be rounded up by one cell, so reserve a cell for each.
    bar_cells = max(1, width - table_width - 2 - len(PRIORITY_RANGES))
    legend = " ".join(
        f"{render.colourize(env, RANGE_CHARS[priority_range], RANGE_COLOURS[priority_range])} {priority_range}"
        for priority_range in PRIORITY_RANGES
    )
    is_legend_in_header = bar_cells >= LEGEND_CELLS
    for index, line in enumerate(layout.lines):
        text = "".join(render.colourize(env, piece.text, None, bold=piece.style == "bold") for piece in line)
        if index == 0:
            render.print_styled(env, f"{text}  {legend}" if is_legend_in_header else text.rstrip())
            continue
        bar = build_bar(visible_rows[index - 1]["pending"], largest, bar_cells)
        coloured_bar = "".join(
            render.colourize(env, part, RANGE_COLOURS[priority_range]) for priority_range, part in bar
        )
        render.print_styled(env, f"{text}  {coloured_bar}".rstrip())
    if not is_legend_in_header:
        render.print_styled(env, legend)
    render.report_hidden(len(rows) - len(visible_rows), [])


def _print_table(env: CliEnv, layout: TableLayout, hidden_rows: int) -> None:
    for line in layout.lines:
        text = "".join(render.colourize(env, piece.text, None, bold=piece.style == "bold") for piece in line)
        render.print_styled(env, text.rstrip())
    render.report_hidden(hidden_rows, layout.hidden)


def build_bar(pending: dict[str, int], largest: int, cells: int) -> list[tuple[str, str]]:
    """Return a queue's bar as ``(priority range, characters)`` segments, highest priority first.

    A queue with ``largest`` tasks fills ``cells`` characters. Every non-empty range gets at least one.
    """
    if largest <= 0:
        return []
    parts = []
    for priority_range in PRIORITY_RANGES:
        count = pending.get(priority_range, 0)
        if count:
            parts.append((priority_range, RANGE_CHARS[priority_range] * max(1, round(cells * count / largest))))
    return parts
