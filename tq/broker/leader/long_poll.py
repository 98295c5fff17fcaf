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
from tq.broker.core.requester import Requester
from tq.model.enums import Feature
from tq.statemachine.attempts.feature_queues import parse_name, required_features
from tq.statemachine.commands import Claim

PAIRS_MAX: Final = 16
"""Lines that a claim stands in for queues and types; with more of them, it stands in one a queue."""
INTERNED_TYPE_SETS_MAX: Final = 1_000

QueueAndType = tuple[str, str]
"""Queue, and type as ``Machine.line_name`` writes it: behind the features that the claim's session must know."""


@attrs.define(eq=False)
class ParkedClaim:
    """One claim that is not answered yet. ``place``: in the order of those that are parked. ``takes``: how many tasks
    at most, when it was last proposed."""

    requester: Requester
    rid: int
    claim: Claim
    queues: tuple[str, ...]
    types: frozenset[str]
    features: frozenset[str]
    deadline_ms: int
    started_ms: int
    position: int | None = None
    proposed_count: int = 0
    is_abandoned: bool = False
    deadline: Deadline | None = None


WaitList = OrderedDict[ParkedClaim, None]


class ParkedClaims:
    def __init__(self) -> None:
        self._by_pair: dict[QueueAndType, WaitList] = {}
        self._by_types: dict[str, dict[frozenset[str], WaitList]] = {}  # by queue
        self._interned_types: dict[
            frozenset[str], frozenset[str]
        ] = {}  # one for all that are equal: to compare them takes long
        self._first_position = self._last_position = 0

    def add(self, waiting: ParkedClaim) -> None:
        """Behind the others; before them, if it was parked before."""
        is_back = waiting.position is not None
        if is_back:
            self._first_position -= 1
            waiting.position = self._first_position
        else:
            self._last_position += 1
            waiting.position = self._last_position
        if _has_few_pairs(waiting):
            for queue in waiting.queues:
                for type_ in waiting.types:
                    _add_to_list(self._by_pair, (queue, type_), waiting, is_back)
        else:
            if not self._by_types or len(self._interned_types) > INTERNED_TYPE_SETS_MAX:
                self._interned_types.clear()
            waiting.types = self._interned_types.setdefault(waiting.types, waiting.types)
            for queue in waiting.queues:
                _add_to_list(self._by_types.setdefault(queue, {}), waiting.types, waiting, is_back)

    def remove(self, waiting: ParkedClaim) -> None:
        if _has_few_pairs(waiting):
            for queue in waiting.queues:
                for type_ in waiting.types:
                    _remove_from_list(self._by_pair, (queue, type_), waiting)
        else:
            for queue in waiting.queues:
                lines = self._by_types[queue]
                _remove_from_list(lines, waiting.types, waiting)
                if not lines:
                    del self._by_types[queue]

    def first(self, pair: QueueAndType) -> ParkedClaim | None:
        """Of those that could take such a task."""
        queue, name = pair
        type_, bits = parse_name(name)
        features = required_features(bits)
        first = _first_with_features(self._by_pair.get((queue, type_), _EMPTY_WAIT_LIST), features)
        for types, line in self._by_types.get(queue, _NO_WAIT_LISTS).items():
            if type_ in types:
                head = _first_with_features(line, features)
                if first is None or (head is not None and _position(head) < _position(first)):
                    first = head
        return first


_NO_WAIT_LISTS: Final[dict[frozenset[str], WaitList]] = {}
_EMPTY_WAIT_LIST: Final[WaitList] = OrderedDict()


def _first_with_features(line: WaitList, features: list[Feature]) -> ParkedClaim | None:
    if not features:
        return next(iter(line), None)
    return next((waiting for waiting in line if waiting.features.issuperset(features)), None)


def _has_few_pairs(waiting: ParkedClaim) -> bool:
    return len(waiting.queues) * len(waiting.types) <= PAIRS_MAX


def _add_to_list(lines: dict[Any, WaitList], key: object, waiting: ParkedClaim, is_back: bool) -> None:
    line = lines.get(key)
    if line is None:
        line = lines[key] = OrderedDict()
    line[waiting] = None
    if is_back:
        line.move_to_end(waiting, last=False)


def _remove_from_list(lines: dict[Any, WaitList], key: object, waiting: ParkedClaim) -> None:
    line = lines[key]
    del line[waiting]
    if not line:
        del lines[key]


def _position(waiting: ParkedClaim) -> int:
    assert waiting.position is not None, "the claim is not parked"
    return waiting.position
