"""The bodies and responses of reports keep their wire form, which the log and the store contain."""

from typing import Any

import pytest

from tq.model.enums import Reason, ReportOutcome, State
from tq.model.reports import FailureBody, LimitedBody, Rejection, WaitBody, stale_status


@pytest.mark.parametrize("optional", [[], [[]], [[b"c"]], [[], []], [[], ["go"]], [[b"c"], []]])
def test_wait_keeps_omitted_and_empty_fields_apart(optional: list[Any]) -> None:
    body = [[[b"a", True], [b"a", False]], None, False, *optional]
    assert WaitBody.decode(body).encode() == body
    assert LimitedBody.decode([[], body]).encode() == [[], body]


def test_signals_keep_their_position_without_other_children() -> None:
    assert WaitBody([], signals=["go"]).encode() == [[], None, False, [], ["go"]]


def test_children_include_those_that_are_not_awaited() -> None:
    assert WaitBody([(b"a", True), (b"b", False)], other_children=[b"c"]).children == [b"a", b"c"]


@pytest.mark.parametrize(
    ("fields", "reason", "is_shared"),
    [
        ([False, None, True], Reason.NONE, False),
        ([True, None], Reason.PERMANENT, False),
        ([True, None, True], Reason.UNMET, False),
        ([True, None, False, ["", True], False], Reason.FUTILE, False),
        ([True, None, None, ["", False], True], Reason.PERMANENT, True),
    ],
)
def test_failure_flags(fields: list[Any], reason: Reason, is_shared: bool) -> None:
    failure = FailureBody.decode([["E", "m", "t"], *fields])
    assert (failure.final_reason, failure.is_shared) == (reason, is_shared)


def test_rejections_are_pairs_of_codes() -> None:
    assert stale_status(State.COMPLETED) == [2, 4]
    assert stale_status(None) == [2, None]
    assert Rejection.decode([3, None]) == Rejection(ReportOutcome.FULL)
