"""Cursors of lists: which order, and the last place in it that was looked at. Only
brokers make them and read them back.

What everybody may learn from one is how far a list has got.
"""

from __future__ import annotations

from typing import Final

BY_ID: Final = 0x40
"""The first byte; behind it stands an id. Below this stood numbers of tables."""
BY_END: Final = 0x42
"""Behind it stand a time in ms, of 8 bytes, and an id."""
OLDEST_FIRST: Final = 1
"""Added to it: the oldest come first."""
_UUID7: Final = 7


def reached_ms(cursor: bytes) -> int | None:
    """Up to which time of submission, or of the end, a list has looked; None: it cannot be told."""
    mark, place = cursor[:1], cursor[1:]
    if mark in (bytes((BY_END,)), bytes((BY_END + OLDEST_FIRST,))):
        return int.from_bytes(place[:8])
    if mark in (bytes((BY_ID,)), bytes((BY_ID + OLDEST_FIRST,))) and len(place) == 16 and place[6] >> 4 == _UUID7:
        return int.from_bytes(place[:6])
    return None
