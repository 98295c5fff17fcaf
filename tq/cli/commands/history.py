"""``tq history``: chart the task activity of the last hour or day."""

from collections.abc import Sequence
from math import ceil

import typer

from tq.cli import times
from tq.cli.base import DEFAULT_OPTIONS, CliEnv, CommonOptions, Format, connect, get_env
from tq.cli.console import print_message
from tq.cli.output import render
lazy from tq.client.models import History

COUNTERS = ("submitted", "completed", "failed", "died")
GAUGES = ("waiting", "oldest")
"""Series that exist only for the whole cluster, not per queue."""
SERIES_LABELS = {"failed": "failed attempts", "died": "dead", "waiting": "pending", "oldest": "oldest pending"}
"""Terminal labels for the series. Piped output keeps the field names."""
BAR_CHARS = "▁▂▃▄▅▆▇█"
NO_DATA_CHAR = "·"
CHART_CELLS_MAX = 60
LABEL_CELLS = 30
"""The width reserved for the name and total in front of a chart."""
MARKS_SHOWN = 10
RUN_TIME_INTERVALS = 12
"""The number of five-minute intervals in a run time chart."""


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
    env = get_env(context)
    with connect(context, common) as client:
        activity = client.history(day=day, queue=queue)
    if common.output is not Format.TABLE:
        render.print_record(env, common.output, render.to_json(activity))
        return
    # The gauges, such as the number of pending tasks, are recorded only for the whole cluster.
    names = COUNTERS if queue is not None else (*COUNTERS, *GAUGES)
    chart_width = (
        min(CHART_CELLS_MAX, max(1, env.terminal_size()[0] - LABEL_CELLS)) if env.is_terminal() else CHART_CELLS_MAX
    )
    rows = [_build_row(name, getattr(activity, name), chart_width) for name in names]
    if env.is_terminal():
        rows = [{**row, "name": SERIES_LABELS.get(name, name)} for name, row in zip(names, rows, strict=True)]
    render.print_rows(env, Format.TABLE, rows, ("name", "total", "chart"))
    _print_operational_events(env, activity)
    _print_run_times(env, activity, min(chart_width, RUN_TIME_INTERVALS))
    if all(value is None for value in activity.submitted):
        print_message(
            "there is no history yet. Brokers record it only while they are running"
            if queue is None
            else f"there is no history for queue {queue}. It is kept only for the busiest queues"
        )


def _build_row(name: str, values: Sequence[float | None], chart_width: int) -> dict[str, object]:
    """Return a series' table row. Its total is the sum for a counter, and the latest value for a gauge."""
    samples = [value for value in values if value is not None]
    if name not in GAUGES:
        return {"name": name, "total": sum(samples), "chart": draw_sparkline(values, chart_width)}
    last = samples[-1] if samples else 0
    return {
        "name": name,
        # The gauge "oldest" is the age of the oldest pending task, in seconds.
        "total": times.format_duration(last) if name == "oldest" else last,
        "chart": draw_sparkline(values, chart_width, is_gauge=True),
    }


def draw_sparkline(
    values: Sequence[float | None], chart_width: int = CHART_CELLS_MAX, *, is_gauge: bool = False
) -> str:
    """Draw values as a bar chart of at most ``chart_width`` characters.

    Each character shows the sum of its values, or the last one for a gauge. A dot means that there is no data.
    """
    values_per_cell = max(1, ceil(len(values) / chart_width))
    heights: list[float | None] = []
    for start in range(0, len(values), values_per_cell):
        samples = [value for value in values[start : start + values_per_cell] if value is not None]
        heights.append(None if not samples else samples[-1] if is_gauge else sum(samples))
    maximum = max((height for height in heights if height is not None), default=0)
    return "".join(_draw_bar(height, maximum) for height in heights)


def _draw_bar(height: float | None, maximum: float) -> str:
    if height is None:
        return NO_DATA_CHAR
    return " " if height == 0 else BAR_CHARS[ceil(height * len(BAR_CHARS) / maximum) - 1]


def _print_run_times(env: CliEnv, activity: History, chart_width: int) -> None:
    """Print each task type's median and p95 (``slow``) run time, with a trend chart of ``chart_width`` characters."""
    rows = [
        {
            "type": run_time.type,
            "queue": run_time.queue,
            "median": times.format_duration(run_time.median),
            "slow": times.format_duration(run_time.slow),
            "last_hour": draw_sparkline(run_time.trend, chart_width, is_gauge=True),
        }
        for run_time in activity.run_times
    ]
    if rows:
        render.print_styled(env, "")
        render.print_rows(env, Format.TABLE, rows, ("type", "queue", "median", "slow", "last_hour"))


def _print_operational_events(env: CliEnv, activity: History) -> None:
    # Each mark is one event, and its `facts` are details such as the node or queue.
    rows = [
        {"at": times.format_timestamp(mark.at), "what": mark.kind.replace("_", " "), **mark.facts}
        for mark in activity.marks[-MARKS_SHOWN:]
    ]
    if rows:
        render.print_styled(env, "")
        render.print_rows(env, Format.TABLE, rows, ("at", "what", "node", "queue", "by", "version", "app_version"))
