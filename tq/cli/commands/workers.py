"""``tq workers``: who works."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from tq.cli.base import (
    COMMON,
    Common,
    Every,
    Format,
    Watch,
    Wide,
    World,
    connect,
    every_seconds,
    is_listing,
    reports_errors,
    world,
)
from tq.cli.console import echo_line, say
from tq.cli.output import render
from tq.cli.output.watch import look

COLUMNS = (
    "name", "running", "slots", "stuck", "types", "queues", "opened_at", "heard_at", "draining", "cpu_percent", "rss_bytes", "version", "revision",
)  # fmt: skip
SHOWN = ("name", "busy", "queues", "types", "heard_at", "draining", "stuck", "cpu", "memory")
WIDE = (*SHOWN, "opened_at", "version", "revision", "app_version")


def add(app: typer.Typer) -> None:
    group = typer.Typer(rich_markup_mode=None, invoke_without_command=True)
    group.callback()(workers)
    group.command("list", hidden=True)(workers)
    group.command("drain")(drain)
    app.add_typer(group, name="workers", short_help="List connected workers, or shut one down gracefully.")


@reports_errors
def workers(
    context: typer.Context, watch: Watch = False, every: Every = None, wide: Wide = False, common: Common = COMMON
) -> None:
    """List and manage workers.

    Without a subcommand, this lists the connected workers with their load, queues, task types and time of last contact.

    Example: tq workers --watch
    """
    if not is_listing(context):
        return
    here = world(context)
    every_s = every_seconds(watch, every)
    with connect(context, common) as client:
        look(
            here, common.output, every_s, client.workers, lambda found: [render.plain(worker) for worker in found],
            lambda found, lines_max: _draw(here, [render.plain(worker) for worker in found], lines_max, wide),
        )  # fmt: skip


@reports_errors
def drain(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="WORKER", help="Name or session ID of the worker.")],
    common: Common = COMMON,
) -> None:
    """Shut down a worker gracefully.

    The worker is notified within seconds. It then stops taking new tasks, finishes its running tasks and exits.

    Example: tq workers drain web-2-4711-ab12
    """
    with connect(context, common) as client:
        sessions = client.drain_worker(name)
    if common.output is Format.TABLE:
        echo_line(f"worker {name} is shutting down. It exits when its running tasks have finished")
    else:
        render.document({"name": name, "sessions": sessions}, common.output)


def _draw(here: World, found: list[dict[str, Any]], lines_max: int | None, wide: bool) -> None:
    rows = [_row(row) for row in found]
    if rows or not here.is_terminal():
        render.rows(here, Format.TABLE, rows, COLUMNS, WIDE if wide else SHOWN, lines_max, wide=wide)
    if not rows:
        say("no workers are connected. Start one with `tq worker MODULE`")


def _row(worker: dict[str, Any]) -> dict[str, Any]:
    """What it says of itself beside what the broker knows, and both in words."""
    row = {**worker.get("info", {}), **worker.get("stats", {}), **worker}
    slots = row.get("slots")
    row["busy"] = f"{row['running']}/{slots}" if slots is not None else str(row["running"])
    row["stuck"] = row.get("stuck") or None
    row["draining"] = row["draining"] or None
    if row.get("cpu_percent") is not None:
        row["cpu"] = f"{row['cpu_percent']:.0f} %"
    if row.get("rss_bytes") is not None:
        row["memory"] = f"{row['rss_bytes'] / 2**20:.0f} MiB"
    return row
