"""What a task remembers of its run, row by row: as its worker writes it, and as clients and the page show it.

A row is a CBOR array ``[kind, key, name, ms, ...]``: what it is known by in its task (empty of what no run asks for
again), how people call it, how long it took; then what its kind has, in the order of the arguments of the function here
that makes it. The broker keeps rows as they are, with the log time of their entry, and looks into none.

Rows live as long as their task, and workers of several versions write them: a kind gets further fields only at its end,
and never another meaning. ``read`` passes over what it does not know.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Any

import attrs

from tq.model import cbor

KEY_BYTES = 16


class Kind(enum.IntEnum):
    RESULT = 0  # a step returned
    ERROR = 1  # a step raised, and the function went on
    BEGUN = 2  # a step that can be undone was about to begin
    SLEEP = 3
    TASKS = 4  # submitted, or waited for: tasks, groups, promises
    CUT = 5  # a time-out of the event loop has cut off a step or a wait
    PASSED = 6  # what an earlier run had remembered, and this one did not ask for


@attrs.frozen
class StepRecord:
    """One row.

    Attributes:
        key: what it is known by in its task.
        name: of the step's function, or of what was submitted or waited for.
        ms: how long it took.
        content_type, result: of what a step returned; None: nothing.
        error: ``[type, message, traceback]`` of what it raised.
        raises: what raises it again; the worker's own.
        for_ms, until_ms: of a sleep, or the time-out of a wait: so long from the row on, or until that Unix time.
        ids: of the tasks, groups and promises; of a step that can be undone, the one that its undo will have.
        part_of: key of the row that names the task which is to be undone; empty: it is a step.
        keys: those that a run did not ask for.
        has_failed: the function has ended because these did not complete.
        is_open: the function waits for them; how that ends is in a later row.
    """

    kind: Kind
    key: bytes
    name: str
    ms: int = 0
    content_type: str = ""
    result: bytes | None = attrs.field(default=None, repr=False)
    error: list[str] | None = None
    raises: Any = attrs.field(default=None, repr=False)
    for_ms: int | None = None
    until_ms: int | None = None
    ids: Sequence[bytes] = ()
    part_of: bytes = b""
    keys: Sequence[bytes] = ()
    has_failed: bool = False
    is_open: bool = False

    def ends_ms(self, time_ms: int) -> int | None:
        """When the sleep or the time-out is over, in Unix time. time_ms: of the row. None: it has no end."""
        return self.until_ms if self.for_ms is None else time_ms + self.for_ms


def encode_result(key: bytes, name: str, ms: int, content_type: str, data: bytes | None) -> bytes:
    return cbor.dumps([int(Kind.RESULT), key, name, ms, content_type, data])


def encode_error(key: bytes, name: str, ms: int, error: list[str], raises: Any) -> bytes:
    return cbor.dumps([int(Kind.ERROR), key, name, ms, error, raises])


def encode_begun(key: bytes, name: str, undo: bytes, part_of: bytes = b"") -> bytes:
    """undo: id of the task that will undo it."""
    fields = [int(Kind.BEGUN), key, name, 0, [undo]]
    return cbor.dumps([*fields, part_of] if part_of else fields)


def encode_sleep(key: bytes, for_ms: int | None, until_ms: int | None) -> bytes:
    return cbor.dumps([int(Kind.SLEEP), key, "sleep", 0, for_ms, until_ms])


def encode_tasks(
    key: bytes,
    name: str,
    ids: Sequence[bytes],
    for_ms: int | None = None,
    until_ms: int | None = None,
    *,
    has_failed: bool = False,
    is_open: bool = False,
) -> bytes:
    fields = [int(Kind.TASKS), key, name, 0, list(ids), for_ms, until_ms]
    return cbor.dumps([*fields, has_failed, is_open] if has_failed or is_open else fields)


def encode_cut(key: bytes, name: str, ms: int) -> bytes:
    return cbor.dumps([int(Kind.CUT), key, name, ms])


def encode_passed(keys: Sequence[bytes]) -> bytes:
    return cbor.dumps([int(Kind.PASSED), b"", "", 0, list(keys)])


_FIELDS = {
    Kind.RESULT: ("content_type", "result"),
    Kind.ERROR: ("error", "raises"),
    Kind.BEGUN: ("ids", "part_of"),
    Kind.SLEEP: ("for_ms", "until_ms"),
    Kind.TASKS: ("ids", "for_ms", "until_ms", "has_failed", "is_open"),
    Kind.CUT: (),
    Kind.PASSED: ("keys",),
}


def decode(row: bytes) -> StepRecord:
    """Raises ValueError for what is no row."""
    fields = cbor.loads(row)
    try:
        kind, key, name, ms, *rest = fields
        kind = Kind(kind)
        return StepRecord(kind, key, name, ms, **dict(zip(_FIELDS[kind], rest, strict=False)))
    except (TypeError, ValueError) as error:
        raise ValueError(f"not a valid step record: {error}") from error


_WRITTEN_TOGETHER = (Kind.ERROR, Kind.CUT)
"""Written together, when the function goes on: what was cut off, and the error because of which it was."""


def rows_finished_before(steps: Sequence[StepRecord], key: bytes) -> list[int] | None:
    """Numbers of the rows with which a new task can begin at this step: what had ended when it began. None: no row is
    of that step."""
    place = next((number for number, step in enumerate(steps) if step.key == key), None)
    if place is None:
        return None
    while place and steps[place].kind in _WRITTEN_TOGETHER and steps[place - 1].kind in _WRITTEN_TOGETHER:
        place -= 1  # else the one that was cut off would wait for ever for that
    last = {step.key: step for step in steps[:place]}
    done = {key for key, step in last.items() if not (step.is_open or step.kind is Kind.BEGUN)}
    return [number for number, step in enumerate(steps[:place]) if (step.part_of or step.key) in done]
