"""Shows a group in ``tq status`` and ``tq explain``, which accept group IDs as well as task IDs."""

from __future__ import annotations

from typing import Any

from tq.cli.base import CliEnv, Format
from tq.cli.output import render
from tq.model.enums import STATE_NAMES
from tq.model.explain_facts import ExplainFacts
from tq.observability.task_advice import RERUN_PARENT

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


def suggest_next_steps(facts: ExplainFacts) -> list[str]:
    """Return advice on what the user can do about the group, with the commands to run."""
    id = facts["id"]
    match facts["state"]:
        case "running":
            # These are the unfinished members, each as [ID, state].
            members = facts.get("waits_for")
            return [
                *([f"run `tq explain {members[0][0]}` to check the first unfinished member"] if members else []),
                f"to cancel all members, run `tq cancel {id}`",
            ]
        case "completed":
            return []
    # The group has ended unsuccessfully. Each of these members is [ID, state].
    members = facts.get("failed_members")
    retry = (
        f"run `tq retry {id}` to retry the members that did not complete, followed by the tasks that depend on the "
        "group"
    )
    return [
        *([f"run `tq explain {members[0][0]}` to check the first member that did not complete"] if members else []),
        RERUN_PARENT if facts.get("is_undone_by_parent") else retry,
    ]
