"""What became of tasks that were changed by their ids."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import typer

from tq.cli.base import EXIT_FAILED, CliEnv, Format, hyphenate_ids
from tq.cli.console import print_message
from tq.cli.output import render


def print_results(world: CliEnv, output: Format, changed: Iterable[Any]) -> None:
    """State of each id; exit code 1 if one was refused."""
    rows = [render.to_json(change) for change in changed]
    print_result_rows(world, output, rows)


def print_result_rows(world: CliEnv, output: Format, rows: list[dict[str, Any]]) -> None:
    failed = [row for row in rows if row["error"] is not None]
    done = rows if output is not Format.TABLE else [row for row in rows if row["error"] is None]
    if done or not world.is_terminal():
        render.print_rows(world, output, done, ("id", "state"))
    for row in failed:
        print_rejection(row["id"], row["error"]["message"])
    if failed:
        raise typer.Exit(EXIT_FAILED)


def print_rejection(id: str, why: str) -> None:
    print_message(f"tq: {id}: {hyphenate_ids(why)}")
