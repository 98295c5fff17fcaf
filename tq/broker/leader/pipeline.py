"""The entries that the leader has proposed but not yet applied, and the decision whether another one may follow.

Overlapping entries saves a command the wait for its predecessor's round trip. But each entry also costs CPU time on
every node, which one larger entry would save. The number of entries in flight therefore follows the time that an entry
spends *waiting* for the network and the disks:

- The fastest recent entry shows that time. One entry may be in flight for each ``ENTRY_INTERVAL_S`` of it, so a cluster
  on a fast network with fast disks has only one.
- An overlapping entry waits for half of its predecessor's sync, so the average entry may take 1.5 times as long as the
  fastest. Beyond that, the CPUs or disks are saturated. The limit then shrinks, and reaches one entry at twice as long.

The entries in flight can be committed together, and are then applied in one turn of the event loop. Together, they
therefore have no more operations than a single entry may (``entry_cost.py``).
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from tq import limits
from tq.broker.leader.entry_cost import EntryBudget
from tq.broker.leader.submit_batching import Done

ENTRIES_MAX: Final = 16
BYTES_MAX: Final = limits.PEER_INFLIGHT_BYTES_MAX
ENTRY_INTERVAL_S: Final = 0.001
FASTEST_PERIOD_S: Final = 30.0  # The fastest entry is forgotten after one to two of these periods.
AVERAGE_ENTRIES: Final = 8  # A new entry's weight in the moving average is the inverse of this.


class ProposedEntry(NamedTuple):
    term: int
    log_index: int
    callbacks: list[Done]
    operations: int
    size: int
    proposed_s: float


class Pipeline:
    """The leader's entries in flight, oldest first.

    Attributes:
        operations, size: The totals of the entries in flight.
        budget: The limit on ``operations``.
    """

    def __init__(self, monotonic_s: Callable[[], float]) -> None:
        self._monotonic_s = monotonic_s
        self.entries: deque[ProposedEntry] = deque()
        self.operations = self.size = 0
        self._fastest_s = self._fastest_in_period_s = math.inf
        self._period_end_s = 0.0
        self._average_s = 0.0
        self.budget = EntryBudget()
        self._finished_operations = 0  # Since the last call of ``adapt_budget``.
        self._delivery_s = 0.0

    def adapt_budget(self, delivery_s: float) -> None:
        """Learn from the entries that have finished. ``delivery_s`` is the leader's total time for applying entries."""
        if self._finished_operations:
            self.budget.observe(self._finished_operations, delivery_s - self._delivery_s)
        self._finished_operations, self._delivery_s = 0, delivery_s

    @property
    def entries_max(self) -> int:
        """How many entries may be in flight at the current latency."""
        if self._fastest_s == math.inf:
            return 1
        waiting_s = min(self._fastest_s, 2 * (2 * self._fastest_s - self._average_s))
        return max(1, min(ENTRIES_MAX, int(waiting_s / ENTRY_INTERVAL_S)))

    @property
    def has_slot(self) -> bool:
        return not self.entries or len(self.entries) < self.entries_max

    def has_room(self, operations: int, size: int) -> bool:
        """Return whether an entry of this size may be proposed now."""
        fits = self.operations + operations <= self.budget.operations_max and self.size + size <= BYTES_MAX
        return not self.entries or (fits and self.has_slot)

    def add(self, term: int, index: int, callbacks: list[Done], operations: int, size: int) -> None:
        self.entries.append(ProposedEntry(term, index, callbacks, operations, size, self._monotonic_s()))
        self.operations += operations
        self.size += size

    def finish_oldest(self) -> ProposedEntry:
        """Remove and return the oldest entry, and record its latency."""
        entry = self.entries.popleft()
        self.operations -= entry.operations
        self._finished_operations += entry.operations
        self.size -= entry.size
        now_s = self._monotonic_s()
        latency_s = now_s - entry.proposed_s
        if now_s >= self._period_end_s:
            self._period_end_s = now_s + FASTEST_PERIOD_S
            self._fastest_s, self._fastest_in_period_s = self._fastest_in_period_s, math.inf
        if latency_s < self._fastest_in_period_s:
            self._fastest_in_period_s = latency_s
            self._fastest_s = min(self._fastest_s, latency_s)
        self._average_s += (latency_s - self._average_s) / AVERAGE_ENTRIES
        return entry

    def clear(self) -> list[ProposedEntry]:
        """Remove and return all entries."""
        entries = list(self.entries)
        self.entries.clear()
        self.operations = self.size = 0
        return entries
