"""The complete wording of errors in task specs, cron expressions and rates."""

from collections.abc import Callable
from typing import Any

import pytest
from syrupy.assertion import SnapshotAssertion

from tests.unit.model.spec_cases import BAD_OPTIONS, ID, with_options
from tq.errors import TqError
from tq.model import cron, rates, task_spec
from tq.model.task_options import Option

CONFLICTING_OPTIONS = [
    {Option.DEBOUNCE: ["key", 1, 0], Option.DELAY_MS: 1},
    {Option.UNIQUE_MS: 1},
    {Option.PROMISE: True, Option.DELAY_MS: 1},
    {Option.DEPENDS_ON: [[ID, 0], [ID, 0]]},
    {99: 1},
]


def message_of(function: Callable[..., object], *arguments: Any) -> str:
    with pytest.raises(TqError) as caught:
        function(*arguments)
    return caught.value.message


def test_task_option_errors(snapshot: SnapshotAssertion) -> None:
    first_case_by_field = {field: options for options, field in reversed(BAD_OPTIONS)}
    cases = [*reversed(first_case_by_field.values()), *CONFLICTING_OPTIONS]
    assert "\n".join(message_of(task_spec.parse, with_options(options)) for options in cases) == snapshot


def test_cron_errors(snapshot: SnapshotAssertion) -> None:
    messages = [
        message_of(cron.get_timetable, text, "UTC") for text in ("61 * * * *", "0 3 * *", "@every 20ms", "0 0 30 2 *")
    ]
    messages += [message_of(cron.get_timetable, "@daily", zone) for zone in ("Berlin", "PST")]
    messages += [
        str(cron.describe_mistake("*/90 * * * *", "UTC")),
        str(cron.describe_mistake("@yearly", "UTC", 1_000, 2_000)),
    ]
    assert "\n".join(messages) == snapshot


def test_rate_errors(snapshot: SnapshotAssertion) -> None:
    assert "\n".join(message_of(rates.parse, "rate", text) for text in ("often", "0/s", "1/s burst 0")) == snapshot
