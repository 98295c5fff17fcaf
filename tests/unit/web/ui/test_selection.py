"""The validation of selected task IDs, and the description of an action's outcome."""

from uuid import UUID

import pytest

from tq.client.models import Changed
from tq.errors import InvalidRequest
from tq.web.ui.selection import CANCEL, SELECTED_MAX, describe_changes, parse_ids

IDS = [str(UUID(int=number)) for number in range(SELECTED_MAX + 1)]


def test_repeated_id_is_selected_once() -> None:
    assert parse_ids([f"{IDS[0]} {IDS[1]}", IDS[0].replace("-", "")]) == IDS[:2]


@pytest.mark.parametrize("values", [IDS, ["not-an-id"]])
def test_invalid_selection_is_rejected(values: list[str]) -> None:
    with pytest.raises(InvalidRequest):
        parse_ids(values)


def test_task_that_finished_before_its_cancellation_counts_as_a_failure() -> None:
    changes = [Changed(id, state) for id, state in zip(IDS, ("cancelled", "cancelling", "completed"), strict=False)]
    outcome = describe_changes(CANCEL, changes)
    assert outcome.has_failures
    assert [id in outcome.message for id in IDS[:3]] == [False, False, True]
    assert not describe_changes(CANCEL, changes[:2]).has_failures
