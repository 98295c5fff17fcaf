"""``tq status``: what a task remembers of its run."""

from __future__ import annotations

from typing import Any, Final

from tq.cli import times
from tq.cli.base import CliEnv, Format
from tq.cli.console import echo_fields
from tq.cli.output import render
from tq.errors import NotFound, Unsupported

STEP_COLUMNS: Final = ("step", "result", "took", "started_at", "tasks", "undo")


def fetch_steps(client: Any, id: str) -> list[Any]:
    """Empty of most tasks, and where the broker is too old to remember any."""
    from tq.client.operations.steps import merge_by_key

    found: list[Any] = []
    cursor = None
    while True:
        try:
            page = client.steps(id, cursor=cursor)
        except (NotFound, Unsupported):  # of a group; purged meanwhile
            return merge_by_key(found)
        found += page.steps
        cursor = page.cursor
        if cursor is None:
            return merge_by_key(found)


def print_steps(here: CliEnv, steps: list[Any], ended_at: float | None) -> None:
    """Those of a task, if there are any. ended_at: of the task."""
    if not steps:
        return
    rows = [_build_row(step, ended_at or here.now(), here.is_terminal()) for step in steps]
    if here.is_terminal():
        render.print_styled(here)
        render.print_rows(here, Format.TABLE, rows, [name for name in STEP_COLUMNS if any(row[name] for row in rows)])
        return
    for row in rows:
        told = [f"{name} {render.format_cell(name, row[name])}" for name in STEP_COLUMNS[1:] if row[name]]
        echo_fields("step", row["step"], *told)


def _build_row(step: Any, now: float, is_terminal: bool) -> dict[str, Any]:
    result = (
        render.format_short_error(step.error)
        if step.error
        else render.format_cell("result", render.bytes_to_json(step.result))
    )
    took = "" if step.ended_at is None else times.format_duration(max(0.0, min(now, step.ended_at) - step.started_at))
    if step.outcome == "cut_off":
        result = "interrupted by a timeout" if is_terminal else "cut off by a time-out"  # Piped output is stable.
    elif step.has_timed_out(now):
        result = "timed out"
    elif step.outcome is None and step.ended_at is not None and step.ended_at > now:
        result = f"until {times.format_timestamp(step.ended_at)}"
    return {
        "step": step.name,
        "result": result,
        "took": took,
        "started_at": step.started_at,
        "tasks": step.tasks,
        "undo": step.undo,
    }
