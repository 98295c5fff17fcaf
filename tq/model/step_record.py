"""The encoding of step records: the rows in which a durable task's steps, sleeps and waits are stored.

Workers write the rows, and workers, clients and the web UI read them. The broker stores each row unchanged, with the
log time of its entry, and never decodes it.

A row is the CBOR array ``[kind, key, name, ms, ...]``. The key identifies the row within its task, and is empty if no
replay looks the row up. The name is for display, and ``ms`` is how long the step took. The remaining fields depend on
the kind, and are listed in ``_FIELDS``.

Rows live as long as their task, and workers of different versions write them. A kind may therefore gain fields only at
the end, and existing fields never change their meaning. ``decode`` ignores fields that it does not know.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Any

import attrs

from tq.model import cbor

KEY_BYTES = 16


class Kind(enum.IntEnum):
    """The kind of a step record. The numbers are stored."""

    RESULT = 0  # A step returned a value.
    ERROR = 1  # A step raised an exception, and the task continued.
    BEGUN = 2  # A step with a compensation (``undo``) was about to start.
    SLEEP = 3
    TASKS = 4  # The task submitted or waited for tasks, groups or promises.
    CUT = 5  # An event loop timeout cancelled a step or a wait.
    PASSED = 6  # Lists the records of an earlier attempt that this replay did not use.


@attrs.frozen
class StepRecord:
    """A decoded step record.

    Attributes:
        key: Identifies the record within its task.
        name: The name of the step's function, or of the task that was submitted or awaited.
        ms: How long the step took.
        content_type: The media type of ``result``.
        result: The encoded return value of the step, or None if there is none.
        error: ``[type, message, traceback]`` of the exception that the step raised.
        raises: The data from which a worker recreates that exception. Only workers interpret it.
        for_ms: The length of a sleep or of a wait's timeout, counted from the record's log time.
        until_ms: The end of a sleep or of a wait's timeout, in Unix time. Used instead of ``for_ms``.
        ids: The IDs of the tasks, groups and promises. For ``BEGUN``, the ID that the compensation task will have.
        part_of: For ``BEGUN``, the key of the record that names the task to compensate. Empty if a step is compensated.
        keys: For ``PASSED``, the keys of the unused records.
        has_failed: The task failed because the tasks in ``ids`` did not complete.
        is_open: The task is still waiting for ``ids``. A later record has the outcome.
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
        """Return the Unix time at which the sleep or timeout ends, or None. ``time_ms`` is the record's log time."""
        return self.until_ms if self.for_ms is None else time_ms + self.for_ms


def encode_result(key: bytes, name: str, ms: int, content_type: str, data: bytes | None) -> bytes:
    return cbor.dumps([int(Kind.RESULT), key, name, ms, content_type, data])


def encode_error(key: bytes, name: str, ms: int, error: list[str], raises: Any) -> bytes:
    return cbor.dumps([int(Kind.ERROR), key, name, ms, error, raises])


def encode_begun(key: bytes, name: str, undo: bytes, part_of: bytes = b"") -> bytes:
    """Encode the start of a step with a compensation. ``undo`` is the ID that the compensation task will have."""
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
    """Encode a submission of, or a wait for, the tasks, groups and promises in ``ids``."""
    fields = [int(Kind.TASKS), key, name, 0, list(ids), for_ms, until_ms]
    return cbor.dumps([*fields, has_failed, is_open] if has_failed or is_open else fields)


def encode_cut(key: bytes, name: str, ms: int) -> bytes:
    """Encode a step or wait that an event loop timeout cancelled after ``ms``."""
    return cbor.dumps([int(Kind.CUT), key, name, ms])


def encode_passed(keys: Sequence[bytes]) -> bytes:
    """Encode the keys of earlier records that a replay did not use."""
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
"""The attributes of ``StepRecord`` that follow ``ms`` in a row of each kind."""


def decode(row: bytes) -> StepRecord:
    """Decode a row. Raises ValueError if it is not a valid step record."""
    fields = cbor.loads(row)
    try:
        kind, key, name, ms, *rest = fields
        kind = Kind(kind)
        return StepRecord(kind, key, name, ms, **dict(zip(_FIELDS[kind], rest, strict=False)))
    except (TypeError, ValueError) as error:
        raise ValueError(f"not a valid step record: {error}") from error


_WRITTEN_TOGETHER = (Kind.ERROR, Kind.CUT)
"""Kinds that are written in one batch when the task continues: cancelled steps, and the error that cancelled them."""


def rows_finished_before(steps: Sequence[StepRecord], key: bytes) -> list[int] | None:
    """Return the numbers of the rows that had finished when the step with ``key`` started.

    A task that is rerun from that step starts with a copy of these rows. Returns None if no row has the key.
    """
    position = next((number for number, step in enumerate(steps) if step.key == key), None)
    if position is None:
        return None
    while position and steps[position].kind in _WRITTEN_TOGETHER and steps[position - 1].kind in _WRITTEN_TOGETHER:
        position -= 1  # Otherwise the cancelled step would wait forever for the error that cancelled it.
    latest_by_key = {step.key: step for step in steps[:position]}
    finished_keys = {key for key, step in latest_by_key.items() if not (step.is_open or step.kind is Kind.BEGUN)}
    return [number for number, step in enumerate(steps[:position]) if (step.part_of or step.key) in finished_keys]
