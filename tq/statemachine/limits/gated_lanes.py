"""Gated lanes, which hold the pending tasks that have named limits, and their ranking at each shared limit.

A *gated lane* holds the tasks of an ordinary lane (its *base*) that need the same named limits, whatever their keys and
costs. Claims skip it while one of its shared limits is closed, so opening or closing such a limit moves no task. Its
number is NEEDS_LIMITS plus a number that is allocated for as long as it has pending tasks.

A *group* consists of the lanes and step requests of one queue with the same shared limits. A limit ranks lanes by the
priority of their first ready task. At equal priority, the groups take turns, and queue order applies within a group.
"""

from collections.abc import Container, Iterable, Iterator
from functools import lru_cache
from hashlib import blake2b
from itertools import chain, islice
from typing import Final, NamedTuple

import attrs
from sortedcontainers import SortedList

from tq.model import cbor
from tq.model.named_limits import LimitUse
from tq.statemachine.attempts import feature_queues
from tq.statemachine.attempts.feature_queues import NEEDS_LIMITS
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.limits.named_limit import HEAD_STARTS_MAX, NamedLimit
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

GROUP_MARK: Final = b"g"
"""The byte after the queue number in a group's ID, where the ID of a key limit has its kind."""
_NUMBERS_PER_ENTRY: Final = 1_024  # Consecutive entries rarely try the same lane numbers.
Names = tuple[str, ...]
Signature = tuple[int, int, Names, Names]
"""What identifies a gated lane: its queue, its base, and the names of its shared and its keyed limits."""


class Place(NamedTuple):
    """Where a lane's first task or a step's request stands at a limit. A request has the lane 0."""

    inverted_priority: int
    group: bytes
    position: bytes
    lane: int = 0


@attrs.define(eq=False)
class GatedLane:
    """One gated lane.

    Attributes:
        pending: The number of its tasks, including those that a keyed limit keeps out of READY.
        first: The place of its first ready task, if it has one. ``LaneIndex.refresh`` updates it.
    """

    number: int
    queue: int
    base: int
    shared: Names
    keyed: Names
    pending: int = 0
    first: Place | None = None
    group: bytes = attrs.field(init=False)
    shared_ids: list[bytes] = attrs.field(init=False)
    keyed_ids: list[bytes] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.group = group_id(self.queue, self.shared)
        self.shared_ids = list(map(limit_id, self.shared))
        self.keyed_ids = list(map(limit_id, self.keyed))

    @property
    def signature(self) -> Signature:
        return self.queue, self.base, self.shared, self.keyed

    def place_of(self, position: bytes) -> Place:
        return Place(position[0], self.group, position, self.number)


class LaneIndex:
    """All gated lanes, as a cache of the store.

    Attributes:
        by_limit: The lanes that need each limit, with or without a key.
        pending_by_group: The number of pending tasks in each group.
        changed: The lanes whose tasks the current entry has changed.
    """

    def __init__(self, txn: ReadTxn) -> None:
        self.by_number: dict[int, GatedLane] = {}
        self.by_queue: dict[int, dict[int, GatedLane]] = {}
        self.by_limit: dict[bytes, dict[int, GatedLane]] = {}
        self.by_signature: dict[Signature, GatedLane] = {}
        self.pending_by_group: dict[bytes, int] = {}
        self.changed: set[int] = set()
        self._stale: set[int] = set()  # The lanes whose `first` may be outdated.
        self._places: dict[bytes, SortedList] = {}  # The `first` of each lane, by shared limit.
        for lane in read_lanes(txn):
            self._register(lane)
            add_count(self.pending_by_group, lane.group, lane.pending)

    def add_task(self, signature: Signature, log_index: int) -> GatedLane:
        """Count a newly pending task, and return its lane. A new lane gets its number from ``log_index``."""
        lane = self.by_signature.get(signature)
        if lane is None:
            number = log_index * _NUMBERS_PER_ENTRY
            while NEEDS_LIMITS | number % NEEDS_LIMITS in self.by_number:
                number += 1
            lane = GatedLane(NEEDS_LIMITS | number % NEEDS_LIMITS, *signature)
            self._register(lane)
        self.count_task(lane, 1)
        return lane

    def count_task(self, lane: GatedLane, count: int) -> None:
        lane.pending += count
        add_count(self.pending_by_group, lane.group, count)
        self.changed.add(lane.number)

    def on_ready_changed(self, number: int) -> None:
        self.changed.add(number)
        self._stale.add(number)

    def flush(self, txn: Txn) -> None:
        """Save the lanes that the current entry has changed, and delete the empty ones."""
        self.refresh(txn)
        for number in sorted(self.changed):
            lane = self.by_number[number]
            if lane.pending:
                txn.put(Table.KEYS, keys.gated_lane(number), cbor.dumps([number, *lane.signature, lane.pending]))
                continue
            txn.delete(Table.KEYS, keys.gated_lane(number))
            del self.by_number[number], self.by_signature[lane.signature]
            _discard(self.by_queue, lane.queue, number)
            for id in (*lane.shared_ids, *lane.keyed_ids):
                _discard(self.by_limit, id, number)
                if id not in self.by_limit:
                    self._places.pop(id, None)
        self.changed.clear()

    def refresh(self, txn: ReadTxn) -> None:
        """Read the first ready task of each lane whose ready tasks have changed."""
        while self._stale:
            lane = self.by_number[self._stale.pop()]
            prefix = keys.READY_PAIR.pack(lane.queue, lane.number)
            row = txn.first(Table.READY, prefix, keys.prefix_end(prefix) or b"")
            first = None if row is None else lane.place_of(row[0][keys.READY_KEY_POSITION])
            if first == lane.first:
                continue
            for id in lane.shared_ids:
                places = self._places.get(id)
                if places is None:
                    places = self._places[id] = SortedList()
                if lane.first is not None:
                    places.remove(lane.first)
                if first is not None:
                    places.add(first)
            lane.first = first

    def best_places(self, txn: ReadTxn, limit: NamedLimit, paused: Container[int]) -> list[Place]:
        """Return the best lanes at a shared limit, in order: one more than can get a head start.

        The lanes of ``paused`` queues do not count.
        """
        self.refresh(txn)
        places = self._places.get(limit.id)
        if not places:
            return []
        ranked = places if len(places) == 1 else _in_turn(places, limit.last_turn)
        unpaused = (place for place in ranked if keys.unpack_queue(place.group) not in paused)
        return list(islice(unpaused, HEAD_STARTS_MAX + 1))

    def _register(self, lane: GatedLane) -> None:
        self.by_number[lane.number] = self.by_signature[lane.signature] = lane
        self.by_queue.setdefault(lane.queue, {})[lane.number] = lane
        for id in (*lane.shared_ids, *lane.keyed_ids):
            self.by_limit.setdefault(id, {})[lane.number] = lane
        self._stale.add(lane.number)


def read_lanes(txn: ReadTxn) -> list[GatedLane]:
    """Return all gated lanes, without their ``first``."""
    rows = [cbor.loads(raw) for _, raw in scan(txn, Table.KEYS, keys.gated_lane())]
    return [
        GatedLane(number, queue, base, tuple(shared), tuple(keyed), pending)
        for number, queue, base, shared, keyed, pending in rows
    ]


def lanes_of(txn: ReadTxn, type_: int) -> list[int]:
    """Return the ordinary lanes of a task type, and its gated lanes in all queues."""
    bases = feature_queues.lanes_of(type_)
    return [*bases, *[lane.number for lane in read_lanes(txn) if lane.base in bases]]


def signature_of(queue: int, base: int, uses: Iterable[LimitUse]) -> Signature:
    shared: list[str] = []
    keyed: list[str] = []
    for use in uses:
        (shared if use.key is None else keyed).append(use.name)
    return queue, base, tuple(sorted(shared)), tuple(sorted(keyed))


@lru_cache(maxsize=1_024)
def group_id(queue: int, shared: Names) -> bytes:
    """Return the 16-byte ID of a group, given the sorted names of its shared limits."""
    return keys.U32.pack(queue) + GROUP_MARK + blake2b(cbor.dumps(list(shared)), digest_size=11).digest()


def start_ms(limit: NamedLimit, place: Place, rivals: Iterable[Place]) -> int:
    """Return when a limit opens for ``place``, which is one head start later for each better lane among ``rivals``."""
    return limit.opens_at_ms + min(count_better(limit, place, rivals), HEAD_STARTS_MAX) * limit.head_start_ms


def count_better(limit: NamedLimit, place: Place, rivals: Iterable[Place]) -> int:
    """Count the other lanes that a limit ranks before ``place``."""
    rank = _rank(place, limit.last_turn)
    return sum([rival.lane != place.lane and _rank(rival, limit.last_turn) < rank for rival in rivals])


def add_count(counts: dict[bytes, int], key: bytes, delta: int) -> None:
    """Add to a counter, and drop it when it reaches zero."""
    counts[key] = counts.get(key, 0) + delta
    if not counts[key]:
        del counts[key]


def _rank(place: Place, last_turn: bytes) -> tuple[int, bool, bytes, bytes]:
    return place.inverted_priority, place.group <= last_turn, place.group, place.position


def _in_turn(places: SortedList, last_turn: bytes) -> Iterator[Place]:
    """Iterate over sorted places in the order of ``_rank``."""
    start = 0
    while start < len(places):
        priority = places[start].inverted_priority
        turn, end = places.bisect_left((priority, keys.after(last_turn))), places.bisect_left((priority + 1,))
        yield from chain(places.islice(turn, end), places.islice(start, turn))
        start = end


def _discard[Key](index: dict[Key, dict[int, GatedLane]], key: Key, number: int) -> None:
    lanes = index[key]
    del lanes[number]
    if not lanes:
        del index[key]
