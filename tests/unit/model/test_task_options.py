"""A task option is defined in several places. These tests report the places that lack it."""

import re

import attrs

from tests.repo.files import ROOT
from tests.simulation.statemachine.model_formats import TASK_OPTIONS
from tq.model import declared_options
from tq.model.task_options import DISPLAYED_FIELDS, FIELDS, FIRST_FORMAT, Option, Spec

IN_ALL_FORMATS = range(Option.CONTENT_TYPE, Option.RESULT_TTL_MS + 1)
NOT_OPTIONS = {"type", "payload", "queue", "priority"}


def describe_missing(expected: set[str], present: set[str], place: str) -> list[str]:
    return [f"{name}: add it to {place}" for name in sorted(expected - present)]


def test_option_has_a_number_a_field_and_a_format() -> None:
    options = {option.name.lower() for option in Option}
    stored = set(Spec._fields[5:])
    since = {option.name.lower() for option in Option if option in FIRST_FORMAT or option in IN_ALL_FORMATS}
    missing = [
        *describe_missing(options, stored, "Spec in tq/model/task_options.py"),
        *describe_missing(stored, options, "Option in tq/model/task_options.py"),
        *describe_missing(options, since, "FIRST_FORMAT in tq/model/task_options.py"),
        *describe_missing(
            {Option(option).name.lower() for option in FIRST_FORMAT},
            {name for names in TASK_OPTIONS.values() for name in names},
            "TASK_OPTIONS in tests/simulation/statemachine/model_formats.py",
        ),
    ]
    assert not missing, "\n".join(missing)


def test_option_is_exposed_by_the_client() -> None:
    from tq.client.task_records import TaskFields, TaskInfo, TaskSpec

    rows = {field.name for field in FIELDS}
    in_task_spec = {field.name for field in attrs.fields(TaskSpec)} - NOT_OPTIONS
    typed = set(TaskFields.__annotations__) - NOT_OPTIONS
    missing = [
        *describe_missing(in_task_spec | typed, rows, "FIELDS in tq/model/task_options.py"),
        *describe_missing(rows, in_task_spec, "TaskSpec in tq/client/task_records.py"),
        *describe_missing(
            rows, typed, "DeclarableOptions, SubmissionOptions or TaskFields in tq/client/task_records.py"
        ),
        *describe_missing(
            set(DISPLAYED_FIELDS),
            {field.name for field in attrs.fields(TaskInfo)},
            "TaskInfo in tq/client/task_records.py",
        ),
    ]
    assert not missing, "\n".join(missing)


def test_declarable_option_is_published_or_warned_about() -> None:
    from tq.client.task_records import DeclarableOptions

    declarable = set(DeclarableOptions.__annotations__) - {"concurrency", "rate"}  # Those two belong to their keys.
    documented = set(re.findall(r"`(\w+)`", (ROOT / "docs/reference/declarations.md").read_text("utf-8")))
    missing = [
        *describe_missing(declarable, set(declared_options._FIELDS), "_FIELDS in tq/model/declared_options.py"),
        *describe_missing(declarable, documented, "the first table of docs/reference/declarations.md"),
    ]
    assert not missing, "\n".join(missing)
