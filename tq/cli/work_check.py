"""Describes the broker's notes about work that will not run, for ``tq doctor``."""

from __future__ import annotations

from typing import Final

from tq.model.declaration_notes import DeclarationNote
from tq.util.time_format import format_rough_duration

_UNSERVED: Final = (
    "but no connected worker runs that type from queue {queue}. If a deploy has renamed or moved the task, keep a "
    "task with the old name and queue"
)
_TEXTS: Final = {
    "never_due": (
        "A task of type {name} can never start, because its `expires_in` or `deadline` ends before it is due. Both "
        "include the delay, so raise the limit. See `tq explain {ids[0]}`"
    ),
    "expired": "A task of type {name} expired {age} ago, before a worker started it. See `tq explain {ids[0]}`",
    "shared_key": (
        "The unfinished tasks {ids[0]} ({name}) and {ids[1]} have the same unique key, which a manual retry does not "
        "check. If only one may run, cancel the other with `tq cancel ID`"
    ),
    "bad_arguments": (
        "A task of type {name} is postponed, because its arguments do not match a worker's code. Unless a deploy is in "
        "progress, correct the submitter. `tq explain {ids[0]}` shows the error"
    ),
    "unserved_task": "Tasks of type {name} are scheduled or waiting (for example {ids[0]}), " + _UNSERVED,
    "unserved_schedule": "Schedule {schedule} submits {name}, " + _UNSERVED + ", or update all of its schedules",
}


def describe(note: DeclarationNote) -> str | None:
    """Return the text of a note, or None if it is about something else."""
    from tq.client.ids import to_text  # `tq --help` imports this module, and must not load the client.

    if note["kind"] not in _TEXTS:
        return None
    ids, age = list(map(to_text, note.get("ids", ()))), format_rough_duration(note.get("age_ms", 0) / 1000)
    return _TEXTS[note["kind"]].format_map({**note, "ids": ids, "age": age, "queue": note["queues"][0]})
