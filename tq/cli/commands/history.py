"""``tq history``: what happened in the last hour or day, as small charts."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import TYPE_CHECKING

import typer

from tq.cli import times
from tq.cli.base import DEFAULT_OPTIONS, CliEnv, CommonOptions, Format, connect, get_env, reports_errors
from tq.cli.console import print_message
from tq.cli.output import render

if TYPE_CHECKING:
    from tq.client.models import History

COUNTERS = ("submitted", "completed", "failed", "died")
GAUGES = ("waiting", "oldest")
"""Of all queues alone."""
SERIES_LABELS = {"failed": "failed attempts", "died": "dead", "waiting": "pending", "oldest": "oldest pending"}
"""Terminal labels for the series. Piped output keeps the field names."""
BAR_CHARS = "▁▂▃▄▅▆▇█"
NO_DATA_CHAR = "·"
CHART_CELLS_MAX = 60
LABEL_CELLS = 30
"""Of a line, for the name and the total before the chart."""
MARKS_SHOWN = 10
RUN_TIME_INTERVALS = 12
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
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Chart how many tasks were submitted, completed and failed in the last hour or day.

    The output also lists operational changes in that period, and the run times of each task type in the last hour. The
    "p95" column ("slow" in piped output) is the 95th percentile.

    Example: tq history --day --queue mail
    """
    here = get_env(context)
    with connect(context, common) as client:
        found = client.history(day=day, queue=queue)
    if common.output is not Format.TABLE:
        render.print_record(here, common.output, render.to_json(found))
        return
    names = COUNTERS if queue is not None else (*COUNTERS, *GAUGES)
    cells = (
        min(CHART_CELLS_MAX, max(1, here.terminal_size()[0] - LABEL_CELLS)) if here.is_terminal() else CHART_CELLS_MAX
    )
    rows = [_build_row(name, getattr(found, name), cells) for name in names]
    if here.is_terminal():
        rows = [{**row, "name": SERIES_LABELS.get(name, name)} for name, row in zip(names, rows, strict=True)]
    render.print_rows(here, Format.TABLE, rows, ("name", "total", "chart"))
    _print_marks(here, found)
    _print_run_times(here, found, min(cells, RUN_TIME_INTERVALS))
    if all(value is None for value in found.submitted):
        print_message(
            "there is no history yet. Brokers record it only while they are running"
            if queue is None
            else f"there is no history for queue {queue}. It is kept only for the busiest queues"
        )


def _build_row(name: str, values: Sequence[float | None], cells: int) -> dict[str, object]:
    known = [value for value in values if value is not None]
    if name not in GAUGES:
        return {"name": name, "total": sum(known), "chart": draw_sparkline(values, cells)}
    last = known[-1] if known else 0
    return {
        "name": name,
        "total": times.format_duration(last) if name == "oldest" else last,
        "chart": draw_sparkline(values, cells, is_gauge=True),
    }


def draw_sparkline(values: Sequence[float | None], cells: int = CHART_CELLS_MAX, *, is_gauge: bool = False) -> str:
    """A cell for several steps each: their sum, or the last one of a gauge; what nobody knows is a dot."""
    size = max(1, -(-len(values) // cells))
    heights: list[float | None] = []
    for start in range(0, len(values), size):
        known = [value for value in values[start : start + size] if value is not None]
        heights.append(None if not known else known[-1] if is_gauge else sum(known))
    most = max((height for height in heights if height is not None), default=0)
    return "".join(
        NO_DATA_CHAR if height is None else " " if height == 0 else BAR_CHARS[ceil(height * len(BAR_CHARS) / most) - 1]
        for height in heights
    )


def _print_run_times(here: CliEnv, found: History, cells: int) -> None:
    rows = [
        {
            "type": one.type, "queue": one.queue, "median": times.format_duration(one.median),
            "slow": times.format_duration(one.slow), "last_hour": draw_sparkline(one.trend, cells, is_gauge=True),
        }
        for one in found.run_times
    ]  # fmt: skip
    if rows:
        render.print_styled(here, "")
        render.print_rows(here, Format.TABLE, rows, ("type", "queue", "median", "slow", "last_hour"))


def _print_marks(here: CliEnv, found: History) -> None:
    rows = [
        {"at": times.format_timestamp(mark.at), "what": mark.kind.replace("_", " "), **mark.facts}
        for mark in found.marks[-MARKS_SHOWN:]
    ]
    if rows:
        render.print_styled(here, "")
        render.print_rows(here, Format.TABLE, rows, ("at", "what", "node", "queue", "by", "version", "app_version"))
