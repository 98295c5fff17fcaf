"""How many tasks are in which state, by queue and band. Kept in memory, written once per entry where changed."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tq.model.enums import State
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

_STATE_PREFIX: Final = ord("s")  # the first byte of keys.count_state
_STATE_OFFSET: Final = 5


class TaskCounts:
    def __init__(self, txn: ReadTxn) -> None:
        self._values = {key: keys.unpack_u64(value) for key, value in scan(txn, Table.COUNTS)}
        self._previous: dict[bytes, int] = {}  # with the value before the entry, in order of first change
        self.by_state = [0] * len(State)  # over all queues, behind the last entry
        self._changed_keys = set(self._values)
        for key, value in self._values.items():
            if key[0] == _STATE_PREFIX:
                self.by_state[key[_STATE_OFFSET]] += value

    def add(self, key: bytes, n: int) -> None:
        """``key`` as packed by ``keys.count_…``."""
        before = self._values.get(key, 0)
        value = before + n
        assert value >= 0, f"count {key!r} fell below zero"
        self._values[key] = value
        if key not in self._previous:
            self._previous[key] = before

    def value(self, key: bytes) -> int:
        return self._values.get(key, 0)

    def delta(self, key: bytes) -> int:
        """In this entry."""
        return self.value(key) - self._previous.get(key, self.value(key))

    def queues_changed_in_entry(self) -> set[int]:
        """Numbers of the queues whose tasks have moved in this entry."""
        return _queue_numbers(self._previous)

    def take_changed_queues(self) -> set[int]:
        """Numbers of the queues whose tasks have moved since somebody asked last; at first, all that have some."""
        touched = _queue_numbers(self._changed_keys)
        self._changed_keys.clear()
        return touched

    def flush(self, txn: Txn) -> None:
        if not self._previous:
            return
        values = self._values
        self._changed_keys.update(self._previous)
        for key, before in self._previous.items():
            value = values[key]
            if key[0] == _STATE_PREFIX:
                self.by_state[key[_STATE_OFFSET]] += value - before
            if value:
                txn.put(Table.COUNTS, key, keys.pack_u64(value))
            else:
                txn.delete(Table.COUNTS, key)
                del values[key]
        self._previous.clear()


def _queue_numbers(counts: Iterable[bytes]) -> set[int]:
    return {keys.U32.unpack_from(key, 1)[0] for key in counts if len(key) > 1}
