"""Task counters by queue, state and priority band."""

from tq.model.enums import State
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


class TaskCounts:
    """The counters of the COUNTS table. They are held in memory, and changed ones are written once per entry."""

    def __init__(self, txn: ReadTxn) -> None:
        self._values = {key: keys.unpack_u64(value) for key, value in scan(txn, Table.COUNTS)}
        # Changed counters with their values before the entry, in order of first change.
        self._previous: dict[bytes, int] = {}
        self.by_state = [0] * len(State)  # Totals over all queues, as of the last entry.
        # The counters that changed since the last `take_changed_queues`, whose first call must report every queue.
        self._changed_keys = set(self._values)
        for key, value in self._values.items():
            if key[keys.COUNT_KIND] == keys.STATE_COUNTS:
                self.by_state[key[keys.COUNT_STATE_STATE]] += value

    def add(self, key: bytes, delta: int) -> None:
        """Add to a counter. ``key`` comes from one of the ``keys.count_*`` functions."""
        previous = self._values.get(key, 0)
        if (value := previous + delta) < 0:
            raise AssertionError(f"count {key!r} fell below zero")
        self._values[key] = value
        self._previous.setdefault(key, previous)  # This also marks the counter as needing to be saved.

    def value(self, key: bytes) -> int:
        return self._values.get(key, 0)

    def delta(self, key: bytes) -> int:
        """Return how much a counter has changed in the current entry."""
        return self.value(key) - self._previous.get(key, self.value(key))

    def queues_changed_in_entry(self) -> set[int]:
        """Return the numbers of the queues whose counters have changed in the current entry."""
        return keys.unpack_count_queues(self._previous)

    def take_changed_queues(self) -> set[int]:
        """Return the numbers of the queues whose counters have changed since the last call.

        The first call returns every queue that has tasks.
        """
        queues = keys.unpack_count_queues(self._changed_keys)
        self._changed_keys.clear()
        return queues

    def flush(self, txn: Txn) -> None:
        """Save the counters that the current log entry has changed, and update the totals by state."""
        values = self._values
        for key, previous in self._previous.items():
            if not (value := values[key]):
                del values[key]
            if value == previous:
                continue
            if key[keys.COUNT_KIND] == keys.STATE_COUNTS:
                self.by_state[key[keys.COUNT_STATE_STATE]] += value - previous
            if value:
                txn.put(Table.COUNTS, key, keys.pack_u64(value))
            else:
                txn.delete(Table.COUNTS, key)
        self._changed_keys.update(self._previous)
        self._previous = {}
