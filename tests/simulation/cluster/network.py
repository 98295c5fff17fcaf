"""A message network that delays, loses, duplicates and reorders messages, and can be partitioned.

Each message has its own random delay, so messages can overtake each other. A cut is one-way and also drops messages in
transit. A message sent to a process that has died can reach its successor, which is harsher than TCP.
"""

from collections.abc import Iterable
from heapq import heappop, heappush

from tq.system import Random


class MessageNetwork:
    """A simulated network that delays, drops and duplicates messages.

    Attributes:
        delay_ms: The range of message delays.
        loss_permille, duplicate_permille: The probabilities of dropping and duplicating each message.
        sent, lost: Message counts.
    """

    def __init__(self, random: Random) -> None:
        self.delay_ms = (1, 3)
        self.loss_permille = 0
        self.duplicate_permille = 0
        self.sent = 0
        self.lost = 0
        self._random = random
        self._cuts: set[tuple[str, str]] = set()
        self._in_flight: list[tuple[int, int, str, str, bytes]] = []  # (due time, order, recipient, sender, message)
        self._order = 0

    def send(self, now_ms: int, sender: str, to: str, message: bytes) -> None:
        self.sent += 1
        copies = 1 + self._chance(self.duplicate_permille)
        if self._chance(self.loss_permille):
            self.lost += 1
            copies -= 1
        for _ in range(copies):
            low, high = self.delay_ms
            self._order += 1
            due_ms = now_ms + low + self._random.below(high - low + 1)
            heappush(self._in_flight, (due_ms, self._order, to, sender, message))

    def _chance(self, permille: int) -> int:
        return int(permille > 0 and self._random.below(1000) < permille)

    def take_due(self, now_ms: int) -> list[tuple[str, str, bytes]]:
        """Remove and return the (recipient, sender, message) tuples that arrive by ``now_ms``, in order."""
        arrived = []
        while self._in_flight and self._in_flight[0][0] <= now_ms:
            _, _, to, sender, message = heappop(self._in_flight)
            if (sender, to) in self._cuts:
                self.lost += 1
            else:
                arrived.append((to, sender, message))
        return arrived

    def next_due_ms(self) -> int | None:
        return self._in_flight[0][0] if self._in_flight else None

    # ---- faults --------------------------------------------------------------------------------------

    def cut(self, sender: str, to: str) -> None:
        """Block messages from ``sender`` to ``to``. The opposite direction still works."""
        self._cuts.add((sender, to))

    def is_cut(self, sender: str, to: str) -> bool:
        return (sender, to) in self._cuts

    def isolate(self, name: str, others: Iterable[str]) -> None:
        for other in others:
            if other != name:
                self.cut(name, other)
                self.cut(other, name)

    def partition(self, one_side: Iterable[str], other_side: Iterable[str]) -> None:
        right = list(other_side)
        for name in one_side:
            self.isolate(name, right)

    def heal(self) -> None:
        self._cuts.clear()

    def drop_all(self) -> None:
        """Drop all messages in flight."""
        self.lost += len(self._in_flight)
        self._in_flight.clear()
