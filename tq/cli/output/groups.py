"""Shows a group in ``tq status``, which accepts group IDs as well as task IDs."""

from __future__ import annotations

from typing import Any

from tq.cli.base import CliEnv, Format
from tq.cli.output import render
from tq.model.enums import STATE_NAMES

FIELDS = (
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


def print_group(env: CliEnv, info: Any, row: dict[str, Any]) -> None:
    """Print a task group's fields and its member counts by state. ``row`` is ``info`` converted to JSON."""
    # ``more`` holds the fields for which ``TaskInfo`` has no attribute. A group's name is stored as its type.
    record = {**row, **row["more"], "name": info.type, "members": format_members(info.members)}
    render.print_record(env, Format.TABLE, record, FIELDS)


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
