"""The few facts that the reference model reads from step records. Any other content is opaque."""

from hashlib import blake2b
from typing import Any

import cbor2

TASKS, PASSED, FIRST_DURABLE, RESOLUTION, SIGNAL = 4, 6, 7, 9, 15  # Record kinds
TRACKED_IDS_MAX = 1_000
FIRST_ROWS = [
    cbor2.dumps([FIRST_DURABLE, b"", "", 0, {"cleanup": True}]),
    cbor2.dumps([PASSED, b"", "", 0, [], "starting", {"v": True, "sh": True}]),
]
"""The history that the broker begins for an attempt that it cuts off."""


def is_durable(row: bytes) -> bool:
    """Return whether only a worker that supports durable tasks can replay the record."""
    return any(kind >= FIRST_DURABLE for kind in _fields(row)[:1])


def received_signal(row: bytes) -> tuple[str, int] | None:
    """Return the name and number of the signal that the record has received."""
    fields = _fields(row)
    return (fields[6], fields[7]) if fields[:1] == [SIGNAL] else None


def referenced_ids(row: bytes) -> list[bytes]:
    """Return the tasks, groups and promises that the record has submitted or awaited."""
    fields = _fields(row)
    return fields[4][:TRACKED_IDS_MAX] if fields[:1] == [TASKS] else []


def is_handed_over(row: bytes, id: bytes) -> bool:
    """Return whether the record passes this ID to the next run."""
    fields = _fields(row)
    return fields[:1] == [PASSED] and any(
        blake2b(id, digest_size=8).digest() in hashes for hashes in fields[5:] if not isinstance(hashes, str)
    )


def asks_for_cleanup(row: bytes) -> bool:
    return _fields(row) == [FIRST_DURABLE, b"", "", 0, {"cleanup": True}]


def awaited_children(row: bytes) -> list[list[Any]]:
    """Return the children that the record lists for the cleanup, and the patterns of their permitted queues."""
    fields = _fields(row)
    return fields[6:8] if fields[:6] == [PASSED, b"", "", 0, [], "children"] else [[], []]


def value_write(row: bytes) -> list[Any] | None:
    """Return the number, name, content type and data of the value that the record sets."""
    fields = _fields(row)
    return fields[-1].get("value") if fields[:1] == [PASSED] and isinstance(fields[-1], dict) else None


def resolution(action: str, position: int, name: str, by: str) -> bytes:
    return cbor2.dumps([RESOLUTION, b"", name, 0, action, position, by])


def _fields(row: bytes) -> list[Any]:
    try:
        fields = cbor2.loads(row)
    except cbor2.CBORDecodeError:
        return []
    return fields if isinstance(fields, list) else []
