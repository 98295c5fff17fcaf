"""The ``kept`` rule: which checkpoints a grant may carry."""

from typing import Any

import pytest

from tests.unit.sim.checkers.histories import Line, change, claim, f, rules, submit


def keep(op: int, start: int, fence: int, number: int, data: str | None, answer: str | None = "applied") -> list[Line]:
    """Return the lines for a checkpoint request. If ``answer`` is None, it has no response."""
    lines: list[Line] = [
        {"op": op, "by": "w", "t": start, "call": "keep", "id": "a", "fence": fence, "number": number, "data": data}
    ]
    return lines if answer is None else [*lines, {"op": op, "by": "w", "t": start + 1, "index": 11, "answer": answer}]


def granted(op: int, start: int, fence: int, kept: str | None) -> list[Line]:
    lines = claim(op, start, start + 1, fence)
    lines[1]["grants"][0].append(kept)
    return lines


BEGUN = [*submit(1, 0, 5, index=5), *granted(1, 10, f(10), None)]
ONE, TWO = keep(2, 20, f(10), 1, "one"), keep(3, 22, f(10), 2, "two")


def violations(*parts: list[Line]) -> list[str]:
    return [rule for rule in rules(BEGUN, *parts, drained=False) if rule == "kept"]


@pytest.mark.parametrize(
    ("parts", "brought"),
    [
        ([], None),
        ([ONE], "one"),
        ([ONE, TWO], "two"),
        ([ONE, keep(3, 22, f(10), 2, "two", None)], "two"),  # Without a response, the checkpoint may be stored.
        ([ONE, keep(3, 22, f(10), 2, "two", None)], "one"),  # It may also be missing.
        ([ONE, TWO, keep(4, 24, f(10), 1, "one", "already")], "two"),
        ([ONE, keep(3, 22, f(10), 2, None)], None),
        (
            [keep(2, 20, f(10), 1, "one", None), keep(3, 25, f(10), 1, "one", "stale")],
            "one",
        ),  # The first request arrived in time.
        ([ONE, change("retry", 5, 26, index=12, states=["pending"])], None),
    ],
)
def test_valid_checkpoint_is_accepted(parts: list[list[Line]], brought: str | None) -> None:
    assert violations(*parts, granted(9, 30, f(20), brought)) == []


@pytest.mark.parametrize(
    ("parts", "brought"),
    [
        ([ONE], None),  # lost
        ([ONE, TWO], "one"),  # superseded
        ([ONE, TWO, keep(4, 24, f(10), 1, "one", None)], "one"),  # A resent old checkpoint was applied.
        ([ONE], "three"),  # invented
        ([keep(2, 20, f(10), 1, "one", "stale")], "one"),  # rejected
        ([ONE, keep(3, 40, f(10), 2, "late", None)], "late"),  # Sent after the grant was received
        ([ONE, keep(3, 22, f(30), 1, "of a later attempt", None)], "of a later attempt"),
        ([keep(2, 20, f(10), 1, None), TWO], None),
    ],
)
def test_invalid_checkpoint_is_reported(parts: list[list[Line]], brought: Any) -> None:
    assert violations(*parts, granted(9, 30, f(20), brought)) == ["kept"]


def test_grant_without_recorded_checkpoint_is_ignored() -> None:
    assert violations(ONE, claim(9, 30, 31, f(20))) == []
