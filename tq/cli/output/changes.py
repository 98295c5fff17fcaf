"""Prints the outcome of retrying, purging or cancelling tasks by ID."""

from collections.abc import Iterable
from typing import Any

import typer

from tq.cli.base import EXIT_FAILED, CliEnv, Format, hyphenate_ids
from tq.cli.console import print_message
from tq.cli.output import render


def print_results(env: CliEnv, output: Format, results: Iterable[Any]) -> None:
    """Print each task's new state. Exits with code 1 if any change was rejected."""
    rows = [render.to_json(change) for change in results]
    print_result_rows(env, output, rows)


def print_result_rows(
    env: CliEnv, output: Format, rows: list[dict[str, Any]], columns: tuple[str, ...] = ("id", "state")
) -> None:
    """Print the outcome of a change to several tasks, and exit with code 1 if the broker rejected it for any of them.

    Each row has a task's ``id``, its new ``state``, and an ``error`` that is None on success. Each error is printed as
    a separate message. A table therefore omits the rejected tasks, whereas machine-readable formats list all rows.
    """
    rejected = [row for row in rows if row["error"] is not None]
    printed = rows if output is not Format.TABLE else [row for row in rows if row["error"] is None]
    if printed or not env.is_terminal():
        render.print_rows(env, output, printed, columns)
    for row in rejected:
        print_rejection(row["id"], row["error"]["message"])
    if rejected:
        raise typer.Exit(EXIT_FAILED)


def print_rejection(id: str, reason: str) -> None:
    print_message(f"tq: {id}: {hyphenate_ids(reason)}")
