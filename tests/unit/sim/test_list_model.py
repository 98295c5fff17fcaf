"""The list model accepts correct pages, and rejects pages that differ in one task."""

from typing import Any

import pytest

from tq.model.enums import EventKind
from tq.sim.list_model import ListModel, PageRequest

A, B, C, D = (bytes(15) + bytes((n,)) for n in (1, 2, 3, 4))


@pytest.fixture
def model() -> ListModel:
    """A is pending from index 1, B runs from 2 and completes at 5, C is scheduled, and D is purged at 6."""
    listed = ListModel()
    for index, kind, id, queue in (
        (1, EventKind.CREATED, A, "left"),
        (1, EventKind.CREATED, B, "left"),
        (2, EventKind.STARTED, B, "left"),
        (3, EventKind.CREATED, C, "right"),
        (3, EventKind.SCHEDULED, C, "right"),
        (4, EventKind.CREATED, D, "right"),
        (4, EventKind.CANCELLED, D, "right"),
        (5, EventKind.COMPLETED, B, "left"),
        (5, EventKind.STALE_REFUSED, B, "left"),
        (6, EventKind.PURGED, D, "right"),
    ):
        listed.record_event(index, kind, id, queue, "t")
    return listed


@pytest.mark.parametrize(
    ("index", "fields", "limit", "after", "ids", "oldest_first", "is_all"),
    [
        (0, {}, 5, None, [], False, True),
        (2, {}, 5, None, [B, A], False, True),
        (4, {}, 5, None, [D, C, B, A], False, True),
        (4, {}, 2, None, [A, B], True, False),
        (4, {}, 2, B, [C, D], True, True),
        (4, {}, 2, C, [B, A], False, False),
        (6, {}, 5, None, [C, B, A], False, True),
        (4, {"state": "live"}, 5, None, [C, B, A], False, True),
        (4, {"state": ["running", "pending"], "queue": "left", "type": "t"}, 5, None, [B, A], False, True),
        (4, {"queue": "nowhere"}, 5, None, [], False, True),
        (4, {"id_prefix": A.hex()}, 5, None, [A], False, True),
        (5, {"state": "ended"}, 5, None, [B, D], False, True),
        (5, {"state": "ended"}, 1, None, [D], True, False),
    ],
)
def test_correct_pages_are_accepted(
    model: ListModel,
    index: int,
    fields: dict[str, Any],
    limit: int,
    after: bytes | None,
    ids: list[bytes],
    oldest_first: bool,
    is_all: bool,
) -> None:
    model.check(index, PageRequest(fields, limit, after, oldest_first), ids, is_all=is_all)


@pytest.mark.parametrize(
    ("index", "fields", "limit", "after", "ids", "oldest_first", "is_all"),
    [
        (2, {}, 5, None, [A, B], False, True),  # Wrong order
        (2, {}, 5, None, [A], True, True),  # The last task is missing.
        (4, {}, 2, None, [A, C], True, False),  # A task in the middle is missing.
        (4, {}, 2, B, [B, C], True, False),  # A task is repeated.
        (4, {}, 3, None, [A, B], True, False),  # A short page has a cursor.
        (6, {}, 5, None, [D, C, B, A], False, True),  # A purged task is listed.
        (4, {"state": "pending"}, 5, None, [B, A], False, True),  # A task has the wrong state.
        (5, {"state": "ended"}, 5, None, [B, B, D], False, True),
        (5, {"state": "ended"}, 5, None, [B], False, True),
        (5, {"state": "ended"}, 5, None, [A, B, D], False, True),
    ],
)
def test_incorrect_pages_are_rejected(
    model: ListModel,
    index: int,
    fields: dict[str, Any],
    limit: int,
    after: bytes | None,
    ids: list[bytes],
    oldest_first: bool,
    is_all: bool,
) -> None:
    with pytest.raises(AssertionError, match="the listing for"):
        model.check(index, PageRequest(fields, limit, after, oldest_first), ids, is_all=is_all)
