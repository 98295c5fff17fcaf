"""Builders for the histories that the checkers validate."""

import json
from typing import Any

from tq.limits import FENCE_ORDINALS
from tq.sim.checkers.history import check
from tq.sim.checkers.history_records import parse

Line = dict[str, Any]
MORE = ("delay_ms", "expires", "deadline", "key", "unique", "after")


def f(index: int, ordinal: int = 0) -> int:
    return index * FENCE_ORDINALS + ordinal


def submit(
    op: int,
    start: int,
    end: int | None,
    task: str = "a",
    *,
    by: str = "c",
    index: int = 0,
    answer: str = "created",
    **more: Any,
) -> list[Line]:
    fields = [
        task,
        more.get("content", task),
        "t",
        more.get("queue", "q"),
        more.get("priority", 150),
        more.get("timed", False),
        {name: more[name] for name in MORE if name in more},
    ]
    lines: list[Line] = [{"op": op, "by": by, "t": start, "call": "submit", "tasks": [fields]}]
    if end is not None:
        response = [answer, more["holder"]] if "holder" in more else answer
        lines.append({"op": op, "by": by, "t": end, "index": index, "answers": [response]})
    return lines


def claim(
    op: int,
    start: int,
    end: int,
    fence: int,
    task: str = "a",
    *,
    by: str = "w",
    index: int | None = None,
    attempt: int = 1,
    crashes: int = 0,
) -> list[Line]:
    at = fence // FENCE_ORDINALS if index is None else index
    return [
        {"op": op, "by": by, "t": start, "call": "claim"},
        {"op": op, "by": by, "t": end, "index": at, "grants": [[task, fence, attempt, crashes]]},
    ]


def report(
    op: int, start: int, end: int | None, fence: int, task: str = "a", *, by: str = "w", index: int = 100, **more: Any
) -> list[Line]:
    item = [task, fence, more.get("outcome", "complete"), more.get("body", "ok")]
    lines: list[Line] = [{"op": op, "by": by, "t": start, "call": "report", "items": [item]}]
    if end is not None:
        lines.append({"op": op, "by": by, "t": end, "index": index, "answers": [more.get("answer", "applied")]})
    return lines


def change(verb: str, op: int, start: int, task: str = "a", **answer: Any) -> list[Line]:
    """Return the lines for a change. ``answer`` has ``states`` and ``index``, or ``error``, or is empty for no
    response.
    """
    lines: list[Line] = [{"op": op, "by": "x", "t": start, "call": verb, "ids": [task]}]
    return [*lines, {"op": op, "by": "x", "t": start + 1, **answer}] if answer else lines


def rules(*parts: list[Line], drained: bool = True, fence_floor: int = 0) -> list[str]:
    lines = [json.dumps(line) for part in parts for line in part]
    breaches = check(parse([lines]), drained=drained, fence_floor=fence_floor)
    return sorted({violation.rule for violation in breaches})
