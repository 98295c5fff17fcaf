"""How many tasks are in which state, by queue and band. Kept in memory, written once per entry where changed."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tq.model.enums import State
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

_OF_STATE: Final = ord("s")  # the first byte of keys.count_state
_STATE_AT: Final = 5


class Counts:
    def __init__(self, txn: ReadTxn) -> None:
        self._values = {key: keys.unpack_u64(value) for key, value in scan(txn, Table.COUNTS)}
        self._changed: dict[bytes, int] = {}  # with the value before the entry, in order of first change
        self.by_state = [0] * len(State)  # over all queues, behind the last entry
        self._touched = set(self._values)
        for key, value in self._values.items():
            if key[0] == _OF_STATE:
                self.by_state[key[_STATE_AT]] += value

    def add(self, key: bytes, n: int) -> None:
        """``key`` as packed by ``keys.count_…``."""
        before = self._values.get(key, 0)
        value = before + n
        assert value >= 0, f"count {key!r} fell below zero"
        self._values[key] = value
        if key not in self._changed:
            self._changed[key] = before

    def value(self, key: bytes) -> int:
        return self._values.get(key, 0)

    def change(self, key: bytes) -> int:
        """In this entry."""
        return self.value(key) - self._changed.get(key, self.value(key))

    def moved(self) -> set[int]:
        """Numbers of the queues whose tasks have moved in this entry."""
        return _queues_of(self._changed)

    def take_touched(self) -> set[int]:
        """Numbers of the queues whose tasks have moved since somebody asked last; at first, all that have some."""
        touched = _queues_of(self._touched)
        self._touched.clear()
        return touched

    def flush(self, txn: Txn) -> None:
        if not self._changed:
            return
        values = self._values
        self._touched.update(self._changed)
        for key, before in self._changed.items():
            value = values[key]
            if key[0] == _OF_STATE:
                self.by_state[key[_STATE_AT]] += value - before
            if value:
                txn.put(Table.COUNTS, key, keys.pack_u64(value))
            else:
                txn.delete(Table.COUNTS, key)
                del values[key]
        self._changed.clear()


def _queues_of(counts: Iterable[bytes]) -> set[int]:
    return {keys.U32.unpack_from(key, 1)[0] for key in counts if len(key) > 1}
