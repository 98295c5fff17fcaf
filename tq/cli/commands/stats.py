"""``tq stats``: show a node's counters and metrics."""

from typing import Any

import typer

from tq import limits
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
from tq.cli.output import render
from tq.cli.output.watch import fetch_and_print
lazy from tq.cli.output.stats_help import describe_stat


def stats(
    context: typer.Context, watch: Watch = False, every: Every = None, common: CommonOptions = DEFAULT_OPTIONS
) -> None:
    """Show the counters and metrics of the node that you connect to.

    Counters start at zero when the broker starts. JSON output also includes the histogram buckets for durations.

    Example: tq stats --output json
    """
    env = get_env(context)
    every_s = parse_watch_interval(watch, every)
    with connect(context, common) as client:
        fetch_and_print(
            env,
            common.output,
            every_s,
            client.stats,
            lambda values, lines_max: _print_stats(env, flatten(render.to_json(values)), lines_max),
        )


def _print_stats(env: CliEnv, values: dict[str, Any], lines_max: int | None) -> None:
    if not env.is_terminal():
        render.print_record(env, Format.TABLE, values)
        return

    rows = [
        {"name": name, "value": _format_value(name, value), "description": describe_stat(name)}
        for name, value in values.items()
    ]
    render.print_rows(env, Format.TABLE, rows, ("name", "value", "description"), lines_max=lines_max)


def _format_value(name: str, value: Any) -> str:
    if name.endswith("_bytes") and isinstance(value, int) and value >= limits.MIB:
        return f"{value / limits.MIB:,.0f} MiB"
    if name == "uptime_ms" and isinstance(value, int):
        return times.format_duration(value / 1000)
    return render.format_cell(name, value)


def flatten(value: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested statistics to dotted names, such as ``{"a": {"b": 1}}`` to ``{"a.b": 1}``.

    Event counts become ``events.QUEUE.KIND``. Histogram buckets are omitted, and appear only in JSON and YAML.
    """
    flat: dict[str, Any] = {}
    for name, item in value.items():
        if isinstance(item, dict):
            flat.update(flatten(item, f"{prefix}{name}."))
        elif name == "events":
            flat.update({f"events.{queue}.{kind}": count for queue, kind, count in item})
        elif name == "buckets":
            continue
        else:
            flat[prefix + name] = item
    return flat
