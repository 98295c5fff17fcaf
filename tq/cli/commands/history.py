"""``tq history``: what happened in the last hour or day, as small charts."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import TYPE_CHECKING

import typer

from tq.cli import times
from tq.cli.base import COMMON, Common, Format, World, connect, reports_errors, world
from tq.cli.console import say
from tq.cli.output import render

if TYPE_CHECKING:
    from tq.client.models import History

SERIES = ("submitted", "completed", "failed", "died")
GAUGES = ("waiting", "oldest")
"""Of all queues alone."""
SERIES_LABELS = {"failed": "failed attempts", "died": "dead", "waiting": "pending", "oldest": "oldest pending"}
"""Terminal labels for the series. Piped output keeps the field names."""
HEIGHTS = "▁▂▃▄▅▆▇█"
UNKNOWN = "·"
CELLS_MAX = 60
TEXT_CELLS = 30
"""Of a line, for the name and the total before the chart."""
MARKS_SHOWN = 10
STEPS = 12
"""Of run times: five minutes each."""


def add(app: typer.Typer) -> None:
    app.command("history", short_help="Chart task throughput and run times.")(history)


@reports_errors
def history(
    context: typer.Context,
    day: bool = typer.Option(False, "--day", help="Show the last 24 hours instead of the last hour."),
    queue: str = typer.Option(
        None, "--queue", "-q", metavar="QUEUE", help="Show only this queue. History is kept for the 32 busiest queues."
    ),
    common: Common = COMMON,
) -> None:
    """Chart how many tasks were submitted, completed and failed in the last hour or day.

    The output also lists operational changes in that period, and the run times of each task type in the last hour. The
    "p95" column ("slow" in piped output) is the 95th percentile.

    Example: tq history --day --queue mail
    """
    here = world(context)
    with connect(context, common) as client:
        found = client.history(day=day, queue=queue)
    if common.output is not Format.TABLE:
        render.record(here, common.output, render.plain(found))
        return
    names = SERIES if queue is not None else (*SERIES, *GAUGES)
    cells = min(CELLS_MAX, max(1, here.size()[0] - TEXT_CELLS)) if here.is_terminal() else CELLS_MAX
    rows = [_row(name, getattr(found, name), cells) for name in names]
    if here.is_terminal():
        rows = [{**row, "name": SERIES_LABELS.get(name, name)} for name, row in zip(names, rows, strict=True)]
    render.rows(here, Format.TABLE, rows, ("name", "total", "chart"))
    _say_marks(here, found)
    _show_run_times(here, found, min(cells, STEPS))
    if all(value is None for value in found.submitted):
        say(
            "there is no history yet. Brokers record it only while they are running"
            if queue is None
            else f"there is no history for queue {queue}. It is kept only for the busiest queues"
        )


def _row(name: str, values: Sequence[float | None], cells: int) -> dict[str, object]:
    known = [value for value in values if value is not None]
    if name not in GAUGES:
        return {"name": name, "total": sum(known), "chart": chart(values, cells)}
    last = known[-1] if known else 0
    return {
        "name": name,
        "total": times.span(last) if name == "oldest" else last,
        "chart": chart(values, cells, is_gauge=True),
    }


def chart(values: Sequence[float | None], cells: int = CELLS_MAX, *, is_gauge: bool = False) -> str:
    """A cell for several steps each: their sum, or the last one of a gauge; what nobody knows is a dot."""
    size = max(1, -(-len(values) // cells))
    heights: list[float | None] = []
    for start in range(0, len(values), size):
        known = [value for value in values[start : start + size] if value is not None]
        heights.append(None if not known else known[-1] if is_gauge else sum(known))
    most = max((height for height in heights if height is not None), default=0)
    return "".join(
        UNKNOWN if height is None else " " if height == 0 else HEIGHTS[ceil(height * len(HEIGHTS) / most) - 1]
        for height in heights
    )


def _show_run_times(here: World, found: History, cells: int) -> None:
    rows = [
        {
            "type": one.type, "queue": one.queue, "median": times.span(one.median),
            "slow": times.span(one.slow), "last_hour": chart(one.trend, cells, is_gauge=True),
        }
        for one in found.run_times
    ]  # fmt: skip
    if rows:
        render.put(here, "")
        render.rows(here, Format.TABLE, rows, ("type", "queue", "median", "slow", "last_hour"))


def _say_marks(here: World, found: History) -> None:
    rows = [
        {"at": times.moment(mark.at), "what": mark.kind.replace("_", " "), **mark.facts}
        for mark in found.marks[-MARKS_SHOWN:]
    ]
    if rows:
        render.put(here, "")
        render.rows(here, Format.TABLE, rows, ("at", "what", "node", "queue", "by", "version", "app_version"))
