"""The ``remembered`` and ``undone`` rules: which steps a grant carries, who may add steps, and how they are
compensated.
"""

import pytest

from tests.unit.sim.checkers.histories import Line, change, claim, f, report, rules, submit


def remember(
    op: int,
    start: int,
    fence: int,
    number: int,
    answer: str | None = "applied",
    *,
    further: bool = False,
    undo: str | None = None,
) -> list[Line]:
    """Return the lines for a request to store a step. If ``answer`` is None, it has no response."""
    fields = {"id": "a", "fence": fence, "number": number, "data": f"row {number}", "further": further, "undo": undo}
    lines: list[Line] = [{"op": op, "by": "w", "t": start, "call": "remember", **fields}]
    return lines if answer is None else [*lines, {"op": op, "by": "w", "t": start + 1, "index": 11, "answer": answer}]


def granted(op: int, start: int, fence: int, *rows: str, attempt: int = 1) -> list[Line]:
    lines = claim(op, start, start + 1, fence, attempt=attempt)
    lines[1]["grants"][0] += [None, False, bool(rows)]
    recall = {"op": op + 1, "by": "w", "t": start + 2, "call": "recall", "id": "a", "fence": fence, "rows": rows}
    return [*lines, recall] if rows else lines


BEGUN = [*submit(1, 0, 5, index=5), *granted(1, 10, f(10))]
ONE, TWO = remember(2, 20, f(10), 0), remember(3, 22, f(10), 1)


def violations(*parts: list[Line]) -> list[str]:
    return [rule for rule in rules(BEGUN, *parts, drained=False) if rule in ("remembered", "count")]


@pytest.mark.parametrize(
    ("parts", "rows"),
    [
        ([], []),
        ([ONE, TWO], ["row 0", "row 1"]),
        ([ONE, remember(3, 22, f(10), 1, None)], ["row 0"]),  # Without a response, the step may or may not be stored.
        ([ONE, remember(3, 22, f(10), 1, None)], ["row 0", "row 1"]),
        # The first request arrived in time.
        ([remember(2, 20, f(10), 0, None), remember(3, 24, f(10), 0, "stale")], ["row 0"]),
        ([ONE, change("retry", 5, 26, index=12, states=["pending"])], ["row 0"]),
    ],
)
def test_valid_steps_are_accepted(parts: list[list[Line]], rows: list[str]) -> None:
    assert violations(*parts, granted(9, 30, f(20), *rows)) == []


@pytest.mark.parametrize(
    ("parts", "rows"),
    [
        ([ONE], []),  # lost
        ([ONE, TWO], ["row 0"]),
        ([ONE, change("retry", 5, 26, index=12, states=["pending"])], []),
        ([remember(2, 20, f(10), 0, "stale")], ["row 0"]),  # rejected
        ([ONE], ["row 0", "row 1"]),  # invented
        ([granted(5, 24, f(12)), remember(7, 28, f(10), 0)], ["row 0"]),  # a later attempt had been granted
    ],
)
def test_invalid_steps_are_reported(parts: list[list[Line]], rows: list[str]) -> None:
    assert violations(*parts, granted(9, 30, f(20), *rows)) == ["remembered"]


@pytest.mark.parametrize(("further", "attempt"), [(True, 2), (False, 3)])
def test_progress_resets_attempt_count(further: bool, attempt: int) -> None:
    failed = [report(n, 10 * n, 10 * n + 1, f(10 * n), outcome="fail") for n in (3, 4)]
    end: Line = {
        "final": "a",
        "state": "pending",
        "fence": f(40),
        "attempt": attempt,
        "crashes": 0,
        "reason": None,
        "body": None,
        "fences": [f(30), f(40)],
        "outcomes": ["failed", "failed"],
    }
    parts = [
        granted(5, 28, f(30)),
        failed[0],
        granted(7, 32, f(40), attempt=2),
        remember(9, 36, f(40), 0, further=further),
        failed[1],
    ]
    begun = submit(1, 0, 5, index=5)
    for fields, wrong in ((attempt, []), (5 - attempt, ["count"])):
        again = granted(11, 50, f(50), "row 0", attempt=fields)
        assert [rule for rule in rules(begun, *parts, again, [end], drained=False) if rule == "count"] == wrong


def final(id: str, state: str, fence: int, reason: str | None = None) -> Line:
    return {
        "final": id,
        "state": state,
        "fence": fence,
        "attempt": 1,
        "crashes": 0,
        "reason": reason,
        "body": "ok" if state == "completed" else None,
        "fences": [fence] if fence else [],
        "outcomes": [],
    }


@pytest.mark.parametrize(
    ("end", "undone", "is_right"),
    [
        (("cancelled", None), {"u1": 20, "u0": 30}, True),
        (("cancelled", None), {"u1": 30, "u0": 20}, False),  # Wrong order
        (("cancelled", None), {"u1": 20}, False),
        (("cancelled", None), {}, False),
        (("dead", "permanent"), {}, False),
        (("dead", "attempts"), {}, True),  # Compensation is not due for a day.
        (("dead", "attempts"), {"u1": 20}, False),
        (("completed", None), {}, True),
        (("completed", None), {"u0": 20}, False),
    ],
)
def test_compensation_rules(end: tuple[str, str | None], undone: dict[str, int], is_right: bool) -> None:
    rows = [remember(2 + n, 20 + 2 * n, f(10), n, undo=f"u{n}") for n in range(2)]
    ends = [final("a", end[0], f(10), end[1]), *[final(id, "completed", f(at)) for id, at in undone.items()]]
    found = [rule for rule in rules(BEGUN, *rows, ends, drained=False) if rule == "undone"]
    assert found == ([] if is_right else ["undone"])
