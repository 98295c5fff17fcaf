"""An option of a task stands in a few places. Here the one that lacks it is named."""

from __future__ import annotations

import attrs

from tq.model.task_options import DISPLAYED_FIELDS, FIELDS, FIRST_FORMAT, Option, Spec

IN_ALL_FORMATS = range(Option.CONTENT_TYPE, Option.RESULT_TTL_MS + 1)
NOT_OPTIONS = {"type", "payload", "queue", "priority"}


def lacking(wanted: set[str], found: set[str], place: str) -> list[str]:
    return [f"{name}: add it to {place}" for name in sorted(wanted - found)]


def test_an_option_has_its_number_field_and_format() -> None:
    options = {option.name.lower() for option in Option}
    stored = set(Spec._fields[5:])
    since = {option.name.lower() for option in Option if option in FIRST_FORMAT or option in IN_ALL_FORMATS}
    missing = [
        *lacking(options, stored, "Spec in tq/model/task_options.py"),
        *lacking(stored, options, "Option in tq/model/task_options.py"),
        *lacking(options, since, "SINCE in tq/model/task_options.py"),
    ]
    assert not missing, "\n".join(missing)


def test_who_writes_programs_can_say_and_see_it() -> None:
    from tq.client.task_records import TaskFields, TaskInfo, TaskSpec

    rows = {field.name for field in FIELDS}
    said = {field.name for field in attrs.fields(TaskSpec)} - NOT_OPTIONS
    typed = set(TaskFields.__annotations__) - NOT_OPTIONS
    missing = [
        *lacking(said | typed, rows, "FIELDS in tq/model/task_options.py"),
        *lacking(rows, said, "TaskSpec in tq/client/task_records.py"),
        *lacking(rows, typed, "EachSubmit, OneSubmit or TaskFields in tq/client/task_records.py"),
        *lacking(
            set(DISPLAYED_FIELDS),
            {field.name for field in attrs.fields(TaskInfo)},
            "TaskInfo in tq/client/task_records.py",
        ),
    ]
    assert not missing, "\n".join(missing)
