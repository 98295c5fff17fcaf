"""Fetches and prints what ``tq status`` shows besides a task's fields: a group's members, steps and stored values."""

import json
from contextlib import suppress
from typing import Any, Final

from tq.cli import times
from tq.cli.base import CliEnv, Format
from tq.cli.console import echo_fields
from tq.cli.output import render
from tq.errors import NotFound
from tq.model.enums import STATE_NAMES
from tq.model.task_spec import JSON
lazy from tq.client.operations.steps import StepPager
lazy from tq.client.operations.values import StoredValue
lazy from tq.client.sync_client import Client

GROUP_FIELDS = (
    "id",
    "name",
    "state",
    "cancelling",
    "reason",
    "members",
    "open",
    "group",
    "awaited_by",
    "queues",
    "created_at",
    "ended_at",
)
SUMMARY_COUNTS = frozenset({"total", "failed"})
"""The entries of a group's member counts that are totals rather than states."""
STEP_COLUMNS: Final = ("step", "result", "took", "started_at", "tasks", "undo")


def print_group(env: CliEnv, info: Any, row: dict[str, Any]) -> None:
    """Print a task group's fields and its member counts by state. ``row`` is ``info`` converted to JSON."""
    # ``more`` holds the fields for which ``TaskInfo`` has no attribute. A group's name is stored as its type.
    record = {**row, **row["more"], "name": info.type, "members": format_members(info.members)}
    render.print_record(env, Format.TABLE, record, GROUP_FIELDS)


def format_members(members: dict[str, int]) -> str:
    """Format member counts by state, such as ``10: 7 completed, 2 pending, 1 dead``."""
    # List the known states in reverse, which puts the final states first. States that only a newer broker reports come
    # last. Totals such as "failed" are not states, so they are omitted.
    names = [
        *reversed(STATE_NAMES),
        *[name for name in members if name not in STATE_NAMES and name not in SUMMARY_COUNTS],
    ]
    parts = [f"{members[name]:,} {name}" for name in names if members.get(name)]
    return f"{members['total']:,}" + (f": {', '.join(parts)}" if parts else "")


# ---- Step histories ----


def fetch_steps(client: Client, id: str) -> list[Any]:
    """Fetch a task's whole step history, page by page. It is empty if the task has no steps."""
    pager = StepPager()
    with suppress(NotFound):  # The ID is a group's, or the task was purged.
        while pager.has_more:
            pager.add(client.steps(id, cursor=pager.cursor))
    return pager.merged_steps()


def print_steps(env: CliEnv, steps: list[Any], ended_at: float | None) -> None:
    """Print a task's steps, if it has any. ``ended_at`` is when the task finished."""
    if not steps:
        return
    rows = [_build_step_row(step, ended_at or env.now()) for step in steps]
    if env.is_terminal():
        render.print_styled(env)
        render.print_rows(env, Format.TABLE, rows, [name for name in STEP_COLUMNS if any(row[name] for row in rows)])
        return
    for row in rows:
        fields = [f"{name} {render.format_cell(name, row[name])}" for name in STEP_COLUMNS[1:] if row[name]]
        echo_fields("step", row["step"], *fields)


def _build_step_row(step: Any, now: float) -> dict[str, Any]:
    """Return a step's table row. For a sleep or wait that is still in progress, ``ended_at`` lies in the future."""
    result = (
        render.format_short_error(step.error)
        if step.error
        else render.format_cell("result", render.bytes_to_json(step.result))
    )
    duration = (
        "" if step.ended_at is None else times.format_duration(max(0.0, min(now, step.ended_at) - step.started_at))
    )
    if step.outcome == "cut_off":
        result = "interrupted by a timeout"
    elif step.has_timed_out(now):
        result = "timed out"
    elif step.outcome is None and step.ended_at is not None and step.ended_at > now:
        result = f"until {times.format_timestamp(step.ended_at)}"
    return {
        "step": step.name,
        "result": result,
        "took": duration,
        "started_at": step.started_at,
        "tasks": step.tasks,
        "undo": step.undo,
    }


# ---- Stored values ----


def fetch_values(client: Client, id: str) -> dict[str, StoredValue]:
    """Return a task's values, or nothing for a group, or for a replaced or purged task."""
    with suppress(NotFound):
        seen = client.task_values(id)
        return dict(seen.values) if seen.id == id else {}
    return {}


def value_to_json(stored: StoredValue) -> Any:
    """Return the value itself if it is JSON, and otherwise its data in the form that ``render`` gives to bytes."""
    if stored.content_type == JSON:
        with suppress(ValueError, RecursionError):
            return json.loads(stored.data)
    return render.bytes_to_json(stored.data)


def print_value(name: str, stored: StoredValue, *prefix: str) -> None:
    """Print a line with a value's name and content. A string is printed without quotes."""
    value = value_to_json(stored)
    is_plain = isinstance(value, str) and value.isprintable()
    echo_fields(*prefix, name, value if is_plain else json.dumps(value, ensure_ascii=False))
