"""Writes of a task's stored values, and the step record with which a durable task makes one.

The record has the kind PASSED with an empty list (``step_record.py``), so no version of tq expects a call for it. Its
extra ``value`` is the write, which the broker applies in the entry that stores the record.
"""

from typing import Final, NamedTuple

from tq import limits
from tq.model import cbor
from tq.model.step_record import Kind

_RECORD_PREFIX: Final = cbor.dumps([int(Kind.PASSED), b"", "", 0, [], {}])[:2]  # The array's header and the kind.
_NUMBER_MAX: Final = (1 << 63) - 1


class ValueWrite(NamedTuple):
    """One write of a stored value. ``number`` increases within an attempt, and orders the writes of each name."""

    number: int
    name: str
    content_type: str
    data: bytes


def is_valid_write(fields: object) -> bool:
    """Return whether ``fields`` is a list with the fields of a ``ValueWrite``, all within their limits."""
    match fields:
        case [int(number), str(name), str(content_type), bytes(data)]:
            return (
                0 <= number <= _NUMBER_MAX
                and 1 <= len(name) <= limits.NAME_CHARS_MAX
                and len(content_type) <= limits.CONTENT_TYPE_CHARS_MAX
                and len(data) <= limits.VALUE_BYTES_MAX
            )
    return False


def find_write(row: bytes) -> ValueWrite | None:
    """Return the write in a step record. Return None for any other record, including a malformed one."""
    if row[:2] != _RECORD_PREFIX:
        return None
    try:
        extras = cbor.loads(row)[-1]
    except ValueError:
        return None
    fields = extras.get("value") if isinstance(extras, dict) else None
    return ValueWrite._make(fields) if fields is not None and is_valid_write(fields) else None
