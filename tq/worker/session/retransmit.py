"""What the broker must answer: outcomes and checkpoints that wait, that are under way, and that are sent again.

Theory. Items gather while requests are under way and leave in batches, in their order. An item is ours until it was
answered: after a lost connection, or a refusal that is not about it, it stands again in front of those that wait.
Fences and numbers make that safe: the broker answers a second time what it has applied.

One that is refused for what it is must not hold up the others. The items of its batch leave one at a time, to find it;
then it waits behind the others, longer each time, until it has been tried as often as the error is worth.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

import attrs

from tq.protocol.outcomes import count_fitting

IN_FLIGHT_MAX: Final = 4
DOUBLINGS_MAX: Final = 5  # of the wait for one that is refused again and again

T = TypeVar("T")


@attrs.frozen(eq=False)
class IsolatedItem(Generic[T]):
    """An item that may be refused, and leaves by itself."""

    item: T
    due_ms: int
    rejections: int


class RetransmitQueue(Generic[T]):
    """size_of: an item's bytes in a message, roughly. count_max: of items in a message."""

    def __init__(self, size_of: Callable[[T], int], count_max: int) -> None:
        self._size_of = size_of
        self._count_max = count_max
        self._unsent: list[T] = []
        self._linger_until_ms: int | None = None  # what waits
        self._isolated: list[IsolatedItem[T]] = []  # by due_ms
        self._in_flight: dict[int, tuple[list[T], int]] = {}  # by rid; how often a single one was refused

    def __len__(self) -> int:
        """Items that are not answered."""
        return len(self._unsent) + len(self._isolated) + sum(len(items) for items, _ in self._in_flight.values())

    def __contains__(self, rid: int) -> bool:
        return rid in self._in_flight

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent or self._isolated)

    @property
    def has_in_flight(self) -> bool:
        return bool(self._in_flight)

    @property
    def rejected_bytes(self) -> int:
        """Of those that wait because they were refused."""
        return sum(self._size_of(alone.item) for alone in self._isolated)

    def wake_ms(self) -> int | None:
        """When something is to leave that waits for its time."""
        if len(self._in_flight) >= IN_FLIGHT_MAX:
            return None
        if self._unsent and self._linger_until_ms is not None:
            return self._linger_until_ms
        return self._isolated[0].due_ms if self._isolated else None

    def add(self, item: T) -> None:
        self._unsent.append(item)

    def take_batches(
        self, next_rid: Callable[[], int], now_ms: int, gather_ms: int = 0
    ) -> Iterator[tuple[int, list[T]]]:
        """What may leave now: a message each. gather_ms: so long the first one waits for others."""
        if gather_ms and self._unsent:
            if self._linger_until_ms is None:
                self._linger_until_ms = now_ms + gather_ms
            if now_ms < self._linger_until_ms:
                return
        self._linger_until_ms = None
        while len(self._in_flight) < IN_FLIGHT_MAX:
            refusals = 0
            if self._unsent:
                count = self._next_batch_size()
                items, self._unsent = self._unsent[:count], self._unsent[count:]
            elif self._isolated and self._isolated[0].due_ms <= now_ms:
                alone = self._isolated.pop(0)
                items, refusals = [alone.item], alone.rejections
            else:
                return
            rid = next_rid()
            self._in_flight[rid] = items, refusals
            yield rid, items

    def acknowledge(self, rid: int) -> list[T]:
        """The items that this answer is for, in order; they are no longer ours."""
        return self._in_flight.pop(rid, ([], 0))[0]

    def requeue(self, rid: int) -> None:
        """The broker takes nothing now."""
        items, refusals = self._in_flight.pop(rid)
        if refusals:
            self._isolated.insert(0, IsolatedItem(items[0], 0, refusals))
        else:
            self._unsent[:0] = items

    def on_rejected(self, rid: int, now_ms: int, wait_ms: int, tries: float) -> T | None:
        """Something in it was refused: the item that is meant, which has had its tries and is dropped, or None."""
        items, refusals = self._in_flight.pop(rid)
        if len(items) > 1:
            self._isolated[:0] = [IsolatedItem(item, now_ms, 0) for item in items]
            self._isolated.sort(key=_due_ms)
            return None
        (item,) = items
        refusals += 1
        if refusals >= tries:
            return item
        due_ms = now_ms + (wait_ms << min(refusals - 1, DOUBLINGS_MAX))
        insort(self._isolated, IsolatedItem(item, due_ms, refusals), key=_due_ms)
        return None

    def on_disconnected(self) -> None:
        """What was under way is sent again."""
        for rid in reversed(list(self._in_flight)):
            self.requeue(rid)

    def drop_rejected(self, is_over: Callable[[T], bool]) -> list[T]:
        """Those that wait because they were refused, and need not be sent any more."""
        over = [alone.item for alone in self._isolated if is_over(alone.item)]
        if over:
            self._isolated = [alone for alone in self._isolated if not is_over(alone.item)]
        return over

    def drop(self, is_over: Callable[[T], bool]) -> list[T]:
        """The same of all that wait."""
        over = [item for item in self._unsent if is_over(item)]
        if over:
            self._unsent = [item for item in self._unsent if not is_over(item)]
        return over + self.drop_rejected(is_over)

    def _next_batch_size(self) -> int:
        """How many of the first ones go into one message; at least one."""
        return count_fitting(map(self._size_of, self._unsent[: self._count_max]))


def _due_ms(alone: IsolatedItem[T]) -> int:
    return alone.due_ms
