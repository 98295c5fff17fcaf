"""``tq failures``: what failed alike."""

from __future__ import annotations

from typing import Any

import typer

from tq.cli.base import COMMON, Common, Every, Format, Watch, Wide, World, connect, every_seconds, reports_errors, world
from tq.cli.console import say
from tq.cli.output import render
from tq.cli.output.watch import look

COLUMNS = (
    "dead", "retrying", "error", "place", "queue", "type", "first_at", "last_at", "message", "example",
)  # fmt: skip
SHOWN = ("dead", "retrying", "error", "place", "message", "type", "last_at")
WIDE = (*SHOWN, "first_at", "queue", "example")
UNSHORTENED = ("error", "place")
"""The columns that identify a group. Users copy them into --error and --place."""


def add(app: typer.Typer) -> None:
    app.command("failures", short_help="Summarize failed tasks by error and code location.")(failures)


@reports_errors
def failures(
    context: typer.Context, watch: Watch = False, every: Every = None, wide: Wide = False, common: Common = COMMON
) -> None:
    """Count dead and retrying tasks, grouped by error and code location.

    To retry one group, pass the values from its row to tq retry --type TYPE --error CLASS --place FILE:FUNCTION. A task
    whose steps were compensated cannot be retried. Use tq run-again ID to run it as a new task.

    Example: tq failures --watch
    """
    here = world(context)
    every_s = every_seconds(watch, every)
    with connect(context, common) as client:
        look(
            here, common.output, every_s, client.failures, lambda found: [render.plain(group) for group in found],
            lambda found, lines_max: _draw(here, [render.plain(group) for group in found], lines_max, wide),
        )  # fmt: skip


def _draw(here: World, found: list[dict[str, Any]], lines_max: int | None, wide: bool) -> None:
    if here.is_terminal():  # --error finds a class without its module, too
        found = [{**group, "error": group["error"].rpartition(".")[2]} for group in found]
    if found or not here.is_terminal():
        render.rows(
            here, Format.TABLE, found, COLUMNS, WIDE if wide else SHOWN, lines_max, wide=wide, unshortened=UNSHORTENED
        )
    if not found:
        say("there are no dead or retrying tasks")
