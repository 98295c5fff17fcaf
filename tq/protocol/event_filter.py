"""Which events somebody wants, of a queue, a type or some kinds. The broker sends no others; one of the first release
sends all, and the client leaves them out.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import attrs

KIND_POSITION: Final = 2
NAME_POSITIONS: Final = slice(5, 7)
"""In a row of EVENT."""


@attrs.frozen
class EventFilter:
    """None, and no kinds: all of them."""

    queue: str | None = None
    type: str | None = None
    kinds: frozenset[int] = frozenset()

    @staticmethod
    def from_row(row: Sequence[Any] | None) -> EventFilter | None:
        """As SUBSCRIBE has it."""
        return None if row is None else EventFilter(row[0], row[1], frozenset(row[2]))

    def to_row(self) -> list[Any]:
        return [self.queue, self.type, sorted(self.kinds)]

    def matches(self, kind: int, queue: str, type_: str) -> bool:
        return (not self.kinds or kind in self.kinds) and self.queue in (None, queue) and self.type in (None, type_)

    def matches_row(self, row: Sequence[Any]) -> bool:
        return self.matches(row[KIND_POSITION], *row[NAME_POSITIONS])
