"""Names of queues and types, as small numbers. A name gets its number at the first task that has it, and keeps it as
long as anything has that number (``interning_gc.py``). No number is given twice: the highest one is never given back.

What is in memory is a cache of the table NAMES. It never has to be taken back by anything but a rollback
of the store (which makes a new machine).
"""

from __future__ import annotations

from typing import Final

from tq import limits
from tq.errors import InvalidRequest
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

RECENTLY_DELETED_MAX: Final = 2 * limits.EVENTS_REPLAY_MAX
"""Names that are told for a while after they were forgotten: events speak of them."""


class NameTable:
    """One kind of names: ``keys.KIND_QUEUE`` or ``keys.KIND_TYPE``.

    ``sweep``: the number of the one under way, 0: none. ``seen``: numbers that it must keep. ``changes``: rises when a
    name comes or goes.
    """

    def __init__(self, txn: ReadTxn, kind: bytes, sweep: int = 0) -> None:
        self._kind: Final = kind
        rows = txn.scan(Table.NAMES, kind, keys.prefix_end(kind), limits.NAMES_MAX)
        self.names: dict[int, str] = {keys.unpack_name_number(key): name.decode() for key, name in rows}
        self.numbers: dict[str, int] = {name: number for number, name in self.names.items()}
        self.version = len(self.names)
        self._last = max(self.names, default=-1)
        self._recently_deleted: dict[int, str] = {}
        self.sweep = sweep
        self.marked: set[int] = set()
        if sweep:
            upper = kind.upper()
            for _, value in txn.scan(Table.NAMES, upper, keys.prefix_end(upper), limits.NAMES_MAX):
                number, seen = keys.unpack_number(value)
                if seen == sweep:
                    self.marked.add(number)

    def has_capacity(self, new: int) -> bool:
        return len(self.names) + new <= limits.NAMES_MAX and self._last + new < 1 << 32

    def intern(self, txn: Txn, name: str) -> int:
        """The number of ``name`` for a new task or for settings, a new one if it has none yet. Whether there is room
        was asked before."""
        known = self.numbers.get(name)
        if known is not None:
            if self.sweep:
                self.mark(txn, known)
            return known
        assert self.has_capacity(1)
        number = self._last = self._last + 1
        self.names[number] = name
        self.numbers[name] = number
        self.version += 1
        txn.put(Table.NAMES, keys.name_by_number(self._kind, number), name.encode())
        txn.put(Table.NAMES, keys.number_by_name(self._kind, name), keys.pack_number(number, self.sweep))
        if self.sweep:
            self.marked.add(number)
        return number

    def name_of(self, number: int) -> str:
        """Also of one that was forgotten a while ago; empty if that is long ago."""
        return self.names.get(number) or self._recently_deleted.get(number, "")

    # ---- for names_forget.py --------------------------------------------------------------------------

    def mark(self, txn: Txn, number: int) -> None:
        """The sweep under way must not forget it."""
        if number not in self.marked:
            self.marked.add(number)
            key = keys.number_by_name(self._kind, self.names[number])
            txn.put(Table.NAMES, key, keys.pack_number(number, self.sweep))

    def delete(self, txn: Txn, number: int) -> None:
        if number == self._last:
            return
        name = self.names.pop(number)
        del self.numbers[name]
        self.version += 1
        txn.delete(Table.NAMES, keys.name_by_number(self._kind, number))
        txn.delete(Table.NAMES, keys.number_by_name(self._kind, name))
        self._recently_deleted[number] = name
        if len(self._recently_deleted) > RECENTLY_DELETED_MAX:
            del self._recently_deleted[next(iter(self._recently_deleted))]


def name_limit_error(field: str, name: str) -> InvalidRequest:
    """field: queue or type."""
    return InvalidRequest.of(
        field,
        name,
        f"the cluster has reached its limit of {limits.NAMES_MAX:,} {field} names, including those of finished tasks. "
        "Use an existing name, or purge finished tasks to free their names",
    )


def find_number(txn: ReadTxn, kind: bytes, name: str) -> int | None:
    """Without a machine."""
    raw = txn.get(Table.NAMES, keys.number_by_name(kind, name))
    return None if raw is None else keys.unpack_number(raw)[0]


def find_name(txn: ReadTxn, kind: bytes, number: int) -> str:
    raw = txn.get(Table.NAMES, keys.name_by_number(kind, number))
    assert raw is not None, f"interned name {number} of kind {kind!r} is missing from the store"
    return raw.decode()
