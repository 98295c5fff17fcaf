"""Parked claims, found by what they could take: who has waited longest for a task of this type in
that queue, without a look at anybody else.

Where a claim names few queues and types, it stands in a line for each pair. One of many would pay for
all of them whenever it is parked; it stands in one line a queue, with those that run the very same
types, as the workers of one program do.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final

import attrs

from tq.broker.core.deadlines import Deadline
from tq.broker.core.requester import Asker
from tq.model.enums import Feature
from tq.statemachine.attempts.feature_queues import needs, of_name
from tq.statemachine.commands import Claim

PAIRS_MAX: Final = 16
"""Lines that a claim stands in for queues and types; with more of them, it stands in one a queue."""
ALIKE_MAX: Final = 1_000

Pair = tuple[str, str]
"""Queue, and type as ``Machine.line_name`` writes it: behind the features that the claim's session must know."""


@attrs.define(eq=False)
class ParkedClaim:
    """One claim that is not answered yet. ``place``: in the order of those that are parked. ``takes``: how many tasks
    at most, when it was last proposed."""

    asker: Asker
    rid: int
    claim: Claim
    queues: tuple[str, ...]
    types: frozenset[str]
    features: frozenset[str]
    until_ms: int
    began_ms: int
    place: int | None = None
    takes: int = 0
    is_given_up: bool = False
    deadline: Deadline | None = None


Line = OrderedDict[ParkedClaim, None]


class Parked:
    def __init__(self) -> None:
        self._by_pair: dict[Pair, Line] = {}
        self._by_types: dict[str, dict[frozenset[str], Line]] = {}  # by queue
        self._alike: dict[frozenset[str], frozenset[str]] = {}  # one for all that are equal: to compare them takes long
        self._first = self._last = 0

    def add(self, waiting: ParkedClaim) -> None:
        """Behind the others; before them, if it was parked before."""
        is_back = waiting.place is not None
        if is_back:
            self._first -= 1
            waiting.place = self._first
        else:
            self._last += 1
            waiting.place = self._last
        if _is_narrow(waiting):
            for queue in waiting.queues:
                for type_ in waiting.types:
                    _enter(self._by_pair, (queue, type_), waiting, is_back)
        else:
            if not self._by_types or len(self._alike) > ALIKE_MAX:
                self._alike.clear()
            waiting.types = self._alike.setdefault(waiting.types, waiting.types)
            for queue in waiting.queues:
                _enter(self._by_types.setdefault(queue, {}), waiting.types, waiting, is_back)

    def remove(self, waiting: ParkedClaim) -> None:
        if _is_narrow(waiting):
            for queue in waiting.queues:
                for type_ in waiting.types:
                    _leave(self._by_pair, (queue, type_), waiting)
        else:
            for queue in waiting.queues:
                lines = self._by_types[queue]
                _leave(lines, waiting.types, waiting)
                if not lines:
                    del self._by_types[queue]

    def first(self, pair: Pair) -> ParkedClaim | None:
        """Of those that could take such a task."""
        queue, name = pair
        type_, bits = of_name(name)
        features = needs(bits)
        first = _first(self._by_pair.get((queue, type_), _NOBODY), features)
        for types, line in self._by_types.get(queue, _NO_LINES).items():
            if type_ in types:
                head = _first(line, features)
                if first is None or (head is not None and _place(head) < _place(first)):
                    first = head
        return first


_NO_LINES: Final[dict[frozenset[str], Line]] = {}
_NOBODY: Final[Line] = OrderedDict()


def _first(line: Line, features: list[Feature]) -> ParkedClaim | None:
    if not features:
        return next(iter(line), None)
    return next((waiting for waiting in line if waiting.features.issuperset(features)), None)


def _is_narrow(waiting: ParkedClaim) -> bool:
    return len(waiting.queues) * len(waiting.types) <= PAIRS_MAX


def _enter(lines: dict[Any, Line], key: object, waiting: ParkedClaim, is_back: bool) -> None:
    line = lines.get(key)
    if line is None:
        line = lines[key] = OrderedDict()
    line[waiting] = None
    if is_back:
        line.move_to_end(waiting, last=False)


def _leave(lines: dict[Any, Line], key: object, waiting: ParkedClaim) -> None:
    line = lines[key]
    del line[waiting]
    if not line:
        del lines[key]


def _place(waiting: ParkedClaim) -> int:
    assert waiting.place is not None, "the claim is not parked"
    return waiting.place
