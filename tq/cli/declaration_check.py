"""Describes the broker's notes about declarations for ``tq doctor``."""

from __future__ import annotations

from typing import Final

from tq.model.declaration_notes import DeclarationNote
from tq.util.shell_quote import command
from tq.util.time_format import format_rough_duration

_SUBJECTS: Final = {"task": "task", "hook": "hook of", "schedule": "schedule"}
_ISOLATE: Final = "Unless a deploy is in progress, give each environment its own cluster, names or restricted API key"
_MANIFEST_ADVICE: Final = "At the maximum, the longest unused manifests are deleted, with their published options"
_TABLES: Final = {
    "hooks": (
        "pairs of task type and queue with a hook",
        "At the maximum, a worker that adds pairs exits unless they can replace unused ones. "
        "Reuse queue names, or delete old hooks with `tq hooks remove`",
    ),
    "limits": (
        "named limits",
        "At the maximum, a worker that adds limits exits unless they can replace retired ones. "
        "Use one limit with keys, or delete old limits with `tq limits unset`",
    ),
    "offers": (
        "named limits up to which submitters can declare new ones",
        "Beyond that, a new limit is enforced only if a worker declares it. Delete old limits with `tq limits unset`",
    ),
    "schedules": ("schedules", "At the maximum, new schedules are rejected. Delete old ones with `tq cron remove`"),
    "manifests": ("manifests", _MANIFEST_ADVICE),
    "manifest_bytes": ("bytes of manifests", _MANIFEST_ADVICE),
}


def describe(note: DeclarationNote) -> str | None:
    """Return the text of a note, or None if only a newer version of tq supports its kind."""
    kind, name = note["kind"], note["name"]
    if kind in _SUBJECTS:
        queues = ", ".join(note["queues"])
        return f"Workers declare different versions of the {_SUBJECTS[kind]} {name} (queues: {queues}). {_ISOLATE}"
    if kind == "limit":
        *others, newest = note["values"]
        return (
            f"Workers declare different values for the limit {name}. {newest} applies in all queues, instead of "
            f"{' or '.join(others)}. {_ISOLATE}"
        )
    if kind == "retired_limit":
        return (
            f"{_describe_use(note)} because it is retired. To enforce it, declare it in the workers' code, "
            f"or delete it with `{command('tq limits unset {}', name)}` so that the submitter's value applies"
        )
    if kind == "undeclared_limit":
        return (
            f"{_describe_use(note)} because no worker declares it. Check the spelling, or declare it with `app.limit`"
        )
    if kind == "table" and name in _TABLES:
        items, advice = _TABLES[name]
        return f"The cluster has {note['used']:,} of {note['maximum']:,} {items}. {advice}"
    return None


def _describe_use(note: DeclarationNote) -> str:
    age = format_rough_duration(note["age_ms"] / 1000)
    return f"A task was submitted {age} ago with the limit {note['name']}, which is not enforced"
