"""``tq queue-depth``: what waits where, as bars."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import typer

from tq.cli import times
from tq.cli.base import COMMON, Common, Every, Format, Watch, World, connect, every_seconds, reports_errors, world
from tq.cli.commands.queues import NO_QUEUES, plain
from tq.cli.console import safe, say
from tq.cli.output import render
from tq.cli.output.watch import look

if TYPE_CHECKING:
    from tq.cli.output.table import Drawn

BANDS = ("high", "normal", "low")
BAND_MARKS = {"high": "█", "normal": "▓", "low": "░"}
BAND_COLOURS = {"high": "red", "normal": "blue", "low": "cyan"}
DEPTH_COLUMNS = ("name", *BANDS, "pending_total", "scheduled", "waiting", "running", "oldest_ready_age")
DEPTH_SHOWN = ("pending_total", *BANDS, "running", "oldest", "scheduled", "waiting")
"""Behind the name and before the bar."""


def add(app: typer.Typer) -> None:
    app.command("queue-depth", short_help="Chart the pending tasks in each queue by priority.")(depth)


@reports_errors
def depth(context: typer.Context, watch: Watch = False, every: Every = None, common: Common = COMMON) -> None:
    """Show a bar chart of the pending tasks in each queue, split into high, normal and low priority.

    Example: tq queue-depth --watch --every 2s
    """
    here = world(context)
    every_s = every_seconds(watch, every)
    with connect(context, common) as client:
        look(
            here, common.output, every_s, client.queues, lambda found: [plain(queue) for queue in found],
            lambda found, lines_max: _draw_depth(here, found, lines_max),
        )  # fmt: skip


def _draw_depth(here: World, found: list[Any], lines_max: int | None) -> None:
    rows = [plain(queue) for queue in found]
    for row, queue in zip(rows, found, strict=True):
        row.update({band: queue.pending.get(band, 0) for band in BANDS})
    if not here.is_terminal():
        render.rows(here, Format.TABLE, rows, DEPTH_COLUMNS)
    elif rows:
        _bars(here, rows, lines_max)
    if not rows:
        say(NO_QUEUES)


BAR_CELLS_MIN = 16
"""With less room there are numbers only."""
NAME_CELLS_MAX = 24
LEGEND_CELLS = 22


def _bars(here: World, rows: list[dict[str, Any]], lines_max: int | None) -> None:
    from rich.cells import cell_len

    from tq.cli.output.table import Cell, Column, draw, shortened

    cut = rows if lines_max is None else rows[: max(1, lines_max - 2)]
    width = here.size()[0]
    for row in cut:
        row["oldest"] = times.span(row["oldest_ready_age"]) if row["pending_total"] else ""
    columns = [Column("queue")] + [Column(name.replace("_total", ""), to_right=True) for name in DEPTH_SHOWN]
    cells = [
        [
            Cell(shortened(safe(row["name"]), min(NAME_CELLS_MAX, width // 3))),
            *(Cell("" if row[name] in (0, "") else render.cell(name, row[name])) for name in DEPTH_SHOWN),
        ]
        for row in cut
    ]
    drawn = draw(columns, cells, max(1, width - BAR_CELLS_MIN - 2))
    if drawn.hidden:  # a number says more than a bar
        _numbers(here, draw(columns, cells, width), len(rows) - len(cut))
        return
    used = sum(cell_len(piece.text) for piece in drawn.lines[0])
    largest = max(row["pending_total"] for row in cut)
    room = max(1, width - used - 2 - len(BANDS))
    legend = " ".join(f"{render.painted(here, BAND_MARKS[band], BAND_COLOURS[band])} {band}" for band in BANDS)
    is_beside = room >= LEGEND_CELLS
    for at, line in enumerate(drawn.lines):
        text = "".join(render.painted(here, piece.text, None, bold=piece.style == "bold") for piece in line)
        if at == 0:
            render.put(here, f"{text}  {legend}" if is_beside else text.rstrip())
            continue
        bar = bar_of(cut[at - 1]["pending"], largest, room)
        drawn_bar = "".join(render.painted(here, part, BAND_COLOURS[band]) for band, part in bar)
        render.put(here, f"{text}  {drawn_bar}".rstrip())
    if not is_beside:
        render.put(here, legend)
    render.say_hidden(len(rows) - len(cut), [])


def _numbers(here: World, drawn: Drawn, more: int) -> None:
    for line in drawn.lines:
        text = "".join(render.painted(here, piece.text, None, bold=piece.style == "bold") for piece in line)
        render.put(here, text.rstrip())
    render.say_hidden(more, drawn.hidden)


def bar_of(pending: dict[str, int], largest: int, cells: int) -> list[tuple[str, str]]:
    """Waiting tasks by band, high first, as (band, marks); the longest bar has
    ``cells``, what is not zero at least one."""
    if largest <= 0:
        return []
    parts = []
    for band in BANDS:
        count = pending.get(band, 0)
        if count:
            parts.append((band, BAND_MARKS[band] * max(1, round(cells * count / largest))))
    return parts
