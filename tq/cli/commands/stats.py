"""``tq stats``: what a node has counted."""

from __future__ import annotations

from typing import Any

import typer

from tq import limits
from tq.cli import times
from tq.cli.base import COMMON, Common, Every, Format, Watch, World, connect, every_seconds, reports_errors, world
from tq.cli.output import render
from tq.cli.output.watch import look


def add(app: typer.Typer) -> None:
    app.command("stats", short_help="Show a node's counters and metrics.")(stats)


@reports_errors
def stats(context: typer.Context, watch: Watch = False, every: Every = None, common: Common = COMMON) -> None:
    """Show the counters and metrics of the node that you connect to.

    Counters start at zero when the broker starts. JSON output also includes the histogram buckets for durations.

    Example: tq stats --output json
    """
    here = world(context)
    every_s = every_seconds(watch, every)
    with connect(context, common) as client:
        look(
            here, common.output, every_s, client.stats, render.plain,
            lambda found, lines_max: _draw(here, flat(render.plain(found)), lines_max),
        )  # fmt: skip


def _draw(here: World, found: dict[str, Any], lines_max: int | None) -> None:
    if not here.is_terminal():
        render.record(here, Format.TABLE, found)
        return
    from tq.cli.output.stats_help import words

    rows = [
        {"name": name, "value": _with_unit(name, value), "description": words(name)} for name, value in found.items()
    ]
    render.rows(here, Format.TABLE, rows, ("name", "value", "description"), lines_max=lines_max)


def _with_unit(name: str, value: Any) -> str:
    if name.endswith("_bytes") and isinstance(value, int) and value >= limits.MIB:
        return f"{value / limits.MIB:,.0f} MiB"
    if name == "uptime_ms" and isinstance(value, int):
        return times.span(value / 1000)
    return render.cell(name, value)


def flat(value: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """``{"a": {"b": 1}}`` as ``{"a.b": 1}``; so are the counts of events, ``["a", "b", 1]``.
    Buckets are left out: they are for programs."""
    found: dict[str, Any] = {}
    for name, item in value.items():
        if isinstance(item, dict):
            found.update(flat(item, f"{prefix}{name}."))
        elif name == "events":
            found.update({f"events.{queue}.{kind}": count for queue, kind, count in item})
        elif name == "buckets":
            continue
        else:
            found[prefix + name] = item
    return found
