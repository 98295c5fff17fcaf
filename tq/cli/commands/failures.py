"""``tq failures``: summarize failed tasks by error and code location."""

from typing import Any

import typer

from tq.cli.base import (
    DEFAULT_OPTIONS,
    CliEnv,
    CommonOptions,
    Every,
    Format,
    Watch,
    Wide,
    connect,
    get_env,
    parse_watch_interval,
)
from tq.cli.console import print_message
from tq.cli.output import render
from tq.cli.output.watch import fetch_and_print
lazy from tq.diagnosis.failures import list_caveats

PIPE_COLUMNS = ("dead", "retrying", "error", "place", "queue", "type", "first_at", "last_at", "message", "example")
TERMINAL_COLUMNS = ("dead", "retrying", "error", "place", "message", "type", "last_at")
WIDE_COLUMNS = (*TERMINAL_COLUMNS, "first_at", "queue", "example")
UNSHORTENED_COLUMNS = ("error", "place")
"""The columns that identify a group. Users copy them into --error and --place."""


def failures(
    context: typer.Context,
    watch: Watch = False,
    every: Every = None,
    wide: Wide = False,
    common: CommonOptions = DEFAULT_OPTIONS,
) -> None:
    """Count dead and retrying tasks, grouped by error and code location.

    To retry one group, pass the values from its row to tq retry --type TYPE --error CLASS --place FILE:FUNCTION. A task
    that was compensated cannot be retried. Use tq run-again ID to run it, or its parent, as a new task.

    Paused tasks and steps that are being retried have no failed attempt. tq doctor lists those.

    Example: tq failures --watch
    """
    env = get_env(context)
    every_s = parse_watch_interval(watch, every)
    with connect(context, common) as client:
        fetch_and_print(
            env,
            common.output,
            every_s,
            client.failures,
            lambda groups, lines_max: _print_failures(env, groups, lines_max, wide),
        )


def _print_failures(env: CliEnv, failure_groups: list[Any], lines_max: int | None, wide: bool) -> None:

    groups = [render.to_json(group) for group in failure_groups]
    if env.is_terminal():  # The module is omitted to save space. --error also matches a bare class name.
        groups = [
            {**group, "error": group["error"].rpartition(".")[2], "message": _mark_message(group)} for group in groups
        ]
    if groups or not env.is_terminal():
        render.print_rows(
            env,
            Format.TABLE,
            groups,
            PIPE_COLUMNS,
            WIDE_COLUMNS if wide else TERMINAL_COLUMNS,
            lines_max,
            wide=wide,
            unshortened=UNSHORTENED_COLUMNS,
        )
    if not groups:
        print_message("there are no dead or retrying tasks")
    elif lines_max is None:
        if any(group["differing"] for group in groups):
            print_message(
                "some groups have several messages, and show only the latest. List a group's tasks with "
                "`tq list --error CLASS`"
            )
        for caveat in list_caveats(failure_groups):
            print_message(caveat)
        if any(group["held_keys"] for group in groups):
            print_message(
                "To leave the tasks with held keys out, pass `--unique-key free` to `tq retry`"
                if any(group["needs_key_filter"] for group in groups)
                else "Check each task with `tq explain ID`, and retry by ID"
            )


def _mark_message(group: dict[str, Any]) -> str:
    """Return a group's latest message, preceded by its share of the tasks if others have another message."""
    total = group["dead"] + group["retrying"]
    share = f"({total - group['differing']:,} of {total:,}) " if group["differing"] else ""
    return f"{share}{group['message']}"
