"""Decides when a gated lane or a step's request may start. Claims, the leader and the views all ask ``Gates``.

Nothing is reserved for a waiting task, because a task that no worker can run would then stop its limits. Instead, the
best lane gets a *head start*: when a limit opens, each other lane waits briefly for every better one. If the better
lanes are claimed, they close the limit again before the others get their turn. If they are not, little is lost.

Keyed limits give head starts too. They keep a head out of READY until its time has come (``key_limits.py``).
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from tq.model.named_limits import LimitUse
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.limits.gated_lanes import GatedLane, Place, count_better, start_ms
from tq.statemachine.limits.limit_index import LimitIndex
from tq.statemachine.limits.named_limit import UNLIMITED, NamedLimit
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

RANKED_LANES_MAX: Final = 32
"""The number of lanes of one key that are compared."""
_NOTHING_LOADED: Final[Mapping[bytes, object]] = {}


class Wait(NamedTuple):
    """What one limit demands of a task or request.

    Attributes:
        start_ms: The earliest start, which is NEVER while the limit waits for a slot.
        is_outranked: Whether a better lane has a head start, now or when the limit opens.
    """

    use: LimitUse
    limit: NamedLimit
    start_ms: int
    is_outranked: bool


class Gates:
    """A read-only view of the named limits at one log time. It is valid until the next entry is applied."""

    def __init__(
        self, txn: ReadTxn, index: LimitIndex, now_ms: int, loaded: Mapping[bytes, object] = _NOTHING_LOADED
    ) -> None:
        """``loaded`` holds the limits that the current entry has not saved yet."""
        self.now_ms = now_ms
        self._txn = txn
        self._index = index
        self._loaded = loaded
        self._read: dict[bytes, NamedLimit] = {}

    def limit(self, id: bytes) -> NamedLimit:
        limit = self._loaded.get(id) or self._read.get(id)
        if limit is None:
            limit = self._read[id] = self._index.peek_limit(self._txn, id)
        assert isinstance(limit, NamedLimit)
        return limit

    def is_open(self, lane: GatedLane, *, has_head_starts: bool = True) -> bool:
        """Return whether the lane has a ready task that its shared limits allow to start."""
        self._index.lanes.refresh(self._txn)
        if lane.first is None:
            return False
        # Shared limits come first, because a lane with a backlog is usually closed by one of them.
        for id in lane.shared_ids:
            limit = self.limit(id)
            if not (self.admits(limit, lane.first) if has_head_starts else limit.is_open(self.now_ms)):
                return False
        return not self._are_keys_paused(lane)

    def is_uncontested(self, lane: GatedLane) -> bool:
        """Return whether a lane with a ready task is open whatever its rank. This avoids reading its first task."""
        for id in lane.shared_ids:
            if not self.limit(id).is_open_to_all(self.now_ms):
                return False
        return not self._are_keys_paused(lane)

    def _are_keys_paused(self, lane: GatedLane) -> bool:
        return bool(lane.keyed_ids) and any(self.limit(id).paused_until_ms > self.now_ms for id in lane.keyed_ids)

    def admits(self, limit: NamedLimit, place: Place) -> bool:
        """Return whether one limit allows a start now. Lanes are ranked only while that makes a difference."""
        if not limit.is_open(self.now_ms):
            return False
        return limit.is_open_to_all(self.now_ms) or self.start_ms(limit, place) <= self.now_ms

    def start_ms(self, limit: NamedLimit, place: Place) -> int:
        return start_ms(limit, place, self.rivals(limit))

    def rivals(self, limit: NamedLimit) -> list[Place]:
        """Return the places of the lanes that compete for a limit. Heads that another keyed limit blocks do not."""
        index = self._index
        if limit.key is None:
            return index.lanes.best_places(self._txn, limit, index.paused)
        heads = first_heads(self._txn, keys.limit_head(limit.id)) if limit.head_count else ()
        return [index.lanes.by_number[lane].place_of(at) for queue, lane, at in heads if queue not in index.paused]

    def capacity(self, lane: GatedLane) -> int:
        """Estimate how many of the lane's tasks its shared limits allow to start. It is 0 only if none may."""
        if not self.is_open(lane):
            return 0
        return min([self.limit(id).capacity(self.now_ms) for id in lane.shared_ids], default=UNLIMITED)

    def lanes_in(self, queue: int) -> list[GatedLane]:
        """Return the queue's gated lanes in the order of their numbers."""
        return [lane for _number, lane in sorted(self._index.lanes.by_queue.get(queue, {}).items())]

    def open_lanes(
        self, queues: Iterable[int], bases: Container[int], *, has_head_starts: bool = True
    ) -> Iterator[GatedLane]:
        """Yield the open lanes in these queues whose base is among ``bases``."""
        by_queue = self._index.lanes.by_queue
        for queue in queues:
            for lane in by_queue[queue].values() if queue in by_queue else ():
                if lane.base in bases and self.is_open(lane, has_head_starts=has_head_starts):
                    yield lane

    def waits(self, uses: Iterable[LimitUse], place: Place) -> list[Wait]:
        """Return the limits that do not allow a start now, beginning with the one that opens last."""
        waits = []
        for use in uses:
            limit = self.limit(limit_id(use.name, use.key))
            if not self.admits(limit, place):
                rivals = self.rivals(limit)
                waits.append(Wait(use, limit, start_ms(limit, place, rivals), count_better(limit, place, rivals) > 0))
            if use.key is not None and (whole := self.limit(limit_id(use.name))).paused_until_ms > self.now_ms:
                waits.append(Wait(use, whole, whole.paused_until_ms, is_outranked=False))
        return sorted(waits, key=lambda wait: -wait.start_ms)


def first_heads(txn: ReadTxn, prefix: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield ``(queue, lane, position)`` for the first head of each lane among the rows with this prefix."""
    start, stop = prefix, keys.prefix_end(prefix) or b""
    for _ in range(RANKED_LANES_MAX):
        row = txn.first(Table.KEYS, start, stop)
        if row is None:
            return
        key = row[0]
        queue, lane = keys.READY_PAIR.unpack(key[keys.WAITING_LANE])
        yield queue, lane, key[keys.WAITING_POSITION]
        start = keys.prefix_end(key[keys.WAITING_BEFORE_POSITION]) or b""
