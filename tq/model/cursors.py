"""The format of pagination cursors for task lists.

A cursor holds the sort order and the last position that was examined. Only brokers create and decode cursors. Clients
may only use ``reached_ms`` to show how far a listing has progressed.
"""

from __future__ import annotations

from typing import Final

BY_ID: Final = 0x40
"""The first byte of a cursor in ID order, followed by a task ID. Lower values were table numbers in earlier versions.
"""
BY_END: Final = 0x42
"""The first byte of a cursor in order of finishing, followed by an 8-byte time in milliseconds and a task ID."""
OLDEST_FIRST: Final = 1
"""Added to the first byte if the list starts with the oldest task."""
_UUID7: Final = 7


def reached_ms(cursor: bytes) -> int | None:
    """Return the Unix time in milliseconds that a task listing has reached, or None if its cursor does not show it.

    The cursor's first byte is the sort order, and a finishing time or a task ID follows. An ID reveals the submission
    time only if it is a UUIDv7, whose first six bytes are a timestamp.
    """
    order, position = cursor[:1], cursor[1:]
    if order in (bytes((BY_END,)), bytes((BY_END + OLDEST_FIRST,))):
        return int.from_bytes(position[:8])
    # A UUID's version is in the upper four bits of its byte 6.
    if (
        order in (bytes((BY_ID,)), bytes((BY_ID + OLDEST_FIRST,)))
        and len(position) == 16
        and position[6] >> 4 == _UUID7
    ):
        return int.from_bytes(position[:6])
    return None
