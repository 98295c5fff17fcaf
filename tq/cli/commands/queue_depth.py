"""``tq queue-depth``: what waits where, as bars."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import typer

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
    reports_errors,
)
from tq.cli.commands.queues import NO_QUEUES, queue_to_json
from tq.cli.console import print_message, sanitize
from tq.cli.output import render
from tq.cli.output.watch import fetch_and_print

if TYPE_CHECKING:
    from tq.cli.output.table import TableLayout

PRIORITY_RANGES = ("high", "normal", "low")
RANGE_CHARS = {"high": "█", "normal": "▓", "low": "░"}
RANGE_COLOURS = {"high": "red", "normal": "blue", "low": "cyan"}
PIPE_COLUMNS = ("name", *PRIORITY_RANGES, "pending_total", "scheduled", "waiting", "running", "oldest_ready_age")
TERMINAL_COLUMNS = ("pending_total", *PRIORITY_RANGES, "running", "oldest", "scheduled", "waiting")
"""Behind the name and before the bar."""


def add(app: typer.Typer) -> None:
    app.command("queue-depth", short_help="Chart the pending tasks in each queue by priority.")(depth)


@reports_errors
def depth(
    context: typer.Context, watch: Watch = False, every: Every = None, common: CommonOptions = DEFAULT_OPTIONS
) -> None:
    """Show a bar chart of the pending tasks in each queue, split into high, normal and low priority.

    Example: tq queue-depth --watch --every 2s
    """
    here = get_env(context)
    every_s = parse_watch_interval(watch, every)
    with connect(context, common) as client:
        fetch_and_print(
            here, common.output, every_s, client.queues, lambda found: [queue_to_json(queue) for queue in found],
            lambda found, lines_max: _print_depths(here, found, lines_max),
        )  # fmt: skip


def _print_depths(here: CliEnv, found: list[Any], lines_max: int | None) -> None:
    rows = [queue_to_json(queue) for queue in found]
    for row, queue in zip(rows, found, strict=True):
        row.update({band: queue.pending.get(band, 0) for band in PRIORITY_RANGES})
    if not here.is_terminal():
        render.print_rows(here, Format.TABLE, rows, PIPE_COLUMNS)
    elif rows:
        _print_chart(here, rows, lines_max)
    if not rows:
        print_message(NO_QUEUES)


BAR_CELLS_MIN = 16
"""With less room there are numbers only."""
NAME_CELLS_MAX = 24
LEGEND_CELLS = 22


def _print_chart(here: CliEnv, rows: list[dict[str, Any]], lines_max: int | None) -> None:
    from rich.cells import cell_len

    from tq.cli.output.table import Cell, Column, lay_out, shorten

    cut = rows if lines_max is None else rows[: max(1, lines_max - 2)]
    width = here.terminal_size()[0]
    for row in cut:
        row["oldest"] = times.format_duration(row["oldest_ready_age"]) if row["pending_total"] else ""
    columns = [Column("queue")] + [
        Column(name.replace("_total", ""), is_right_aligned=True) for name in TERMINAL_COLUMNS
    ]
    cells = [
        [
            Cell(shorten(sanitize(row["name"]), min(NAME_CELLS_MAX, width // 3))),
            *(Cell("" if row[name] in (0, "") else render.format_cell(name, row[name])) for name in TERMINAL_COLUMNS),
        ]
        for row in cut
    ]
    drawn = lay_out(columns, cells, max(1, width - BAR_CELLS_MIN - 2))
    if drawn.hidden:  # a number says more than a bar
        _print_table(here, lay_out(columns, cells, width), len(rows) - len(cut))
        return
    used = sum(cell_len(piece.text) for piece in drawn.lines[0])
    largest = max(row["pending_total"] for row in cut)
    room = max(1, width - used - 2 - len(PRIORITY_RANGES))
    legend = " ".join(
        f"{render.colourize(here, RANGE_CHARS[band], RANGE_COLOURS[band])} {band}" for band in PRIORITY_RANGES
    )
    is_beside = room >= LEGEND_CELLS
    for at, line in enumerate(drawn.lines):
        text = "".join(render.colourize(here, piece.text, None, bold=piece.style == "bold") for piece in line)
        if at == 0:
            render.print_styled(here, f"{text}  {legend}" if is_beside else text.rstrip())
            continue
        bar = build_bar(cut[at - 1]["pending"], largest, room)
        drawn_bar = "".join(render.colourize(here, part, RANGE_COLOURS[band]) for band, part in bar)
        render.print_styled(here, f"{text}  {drawn_bar}".rstrip())
    if not is_beside:
        render.print_styled(here, legend)
    render.report_hidden(len(rows) - len(cut), [])


def _print_table(here: CliEnv, drawn: TableLayout, more: int) -> None:
    for line in drawn.lines:
        text = "".join(render.colourize(here, piece.text, None, bold=piece.style == "bold") for piece in line)
        render.print_styled(here, text.rstrip())
    render.report_hidden(more, drawn.hidden)


def build_bar(pending: dict[str, int], largest: int, cells: int) -> list[tuple[str, str]]:
    """Waiting tasks by band, high first, as (band, marks); the longest bar has
    ``cells``, what is not zero at least one."""
    if largest <= 0:
        return []
    parts = []
    for band in PRIORITY_RANGES:
        count = pending.get(band, 0)
        if count:
            parts.append((band, RANGE_CHARS[band] * max(1, round(cells * count / largest))))
    return parts
