"""Interns queue names and task type names as small numbers.

A name gets a number when a task or queue setting first uses it, and keeps the number until garbage collection finds it
unused (``interning_gc.py``). Numbers are never reused. To guarantee this across restarts, the name with the highest
number is never deleted.

The in-memory maps are a cache of the NAMES table. They never need to be reverted, because a rollback of the store
creates a new state machine.
"""

from typing import Final

from tq import limits
from tq.errors import InvalidRequest
from tq.model import cbor
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

RECENTLY_DELETED_MAX: Final = 2 * limits.EVENTS_REPLAY_MAX
"""How many deleted names stay resolvable in memory, because replayed events can still refer to them."""


class NameTable:
    """The interned names of one kind: ``keys.KIND_QUEUE`` or ``keys.KIND_TYPE``.

    Attributes:
        version: A counter that increases whenever a name is added or deleted, so that caches notice.
        sweep: The number of the garbage collection in progress, or 0.
        marked: The numbers that this garbage collection must keep.
    """

    def __init__(self, txn: ReadTxn, kind: bytes, sweep: int = 0) -> None:
        self._kind: Final = kind
        rows = txn.scan(Table.NAMES, kind, keys.prefix_end(kind), limits.NAMES_MAX)
        self.names: dict[int, str] = {keys.unpack_name_number(key): name.decode() for key, name in rows}
        self.numbers: dict[str, int] = {name: number for number, name in self.names.items()}
        self.version = len(self.names)
        self._highest_number = max(self.names, default=-1)
        self._recently_deleted: dict[int, str] = {}
        self.sweep = sweep
        self.marked: set[int] = set()
        if sweep:
            # The marks are stored in the name-to-number rows, whose keys start with `kind` in upper case.
            reverse_prefix = kind.upper()
            for _, value in txn.scan(Table.NAMES, reverse_prefix, keys.prefix_end(reverse_prefix), limits.NAMES_MAX):
                number, marked_by = keys.unpack_number(value)
                if marked_by == sweep:
                    self.marked.add(number)

    def has_capacity(self, new_names: int) -> bool:
        """Return whether this many more names can be interned.

        The number of names is limited. In addition, their numbers are never reused and must fit into 32 bits.
        """
        return len(self.names) + new_names <= limits.NAMES_MAX and self._highest_number + new_names < 1 << 32

    def intern(self, txn: Txn, name: str) -> int:
        """Return a name's number, assigning the next one if the name is new.

        The caller must check ``has_capacity`` first.
        """
        existing = self.numbers.get(name)
        if existing is not None:
            if self.sweep:
                self.mark(txn, existing)
            return existing
        assert self.has_capacity(1)
        number = self._highest_number = self._highest_number + 1
        self.names[number] = name
        self.numbers[name] = number
        self.version += 1
        txn.put(Table.NAMES, keys.name_by_number(self._kind, number), name.encode())
        txn.put(Table.NAMES, keys.number_by_name(self._kind, name), keys.pack_number(number, self.sweep))
        if self.sweep:
            self.marked.add(number)
        return number

    def name_of(self, number: int) -> str:
        """Return the name for a number, even if it was deleted recently. Return an empty string if it is unknown."""
        return self.names.get(number) or self._recently_deleted.get(number, "")

    # ---- Garbage collection (interning_gc.py) ----

    def mark(self, txn: Txn, number: int) -> None:
        """Keep the running garbage collection from deleting a name. The mark is stored, so it survives a restart."""
        if number not in self.marked:
            self.marked.add(number)
            key = keys.number_by_name(self._kind, self.names[number])
            txn.put(Table.NAMES, key, keys.pack_number(number, self.sweep))

    def delete(self, txn: Txn, number: int) -> None:
        """Delete a name that no task or queue uses any longer, unless it has the highest number."""
        if number == self._highest_number:
            return
        name = self.names.pop(number)
        del self.numbers[name]
        self.version += 1
        txn.delete(Table.NAMES, keys.name_by_number(self._kind, number))
        txn.delete(Table.NAMES, keys.number_by_name(self._kind, name))
        self._recently_deleted[number] = name
        if len(self._recently_deleted) > RECENTLY_DELETED_MAX:
            del self._recently_deleted[next(iter(self._recently_deleted))]


def current_sweep(txn: ReadTxn) -> int:
    """Return the number of the garbage collection of unused names that is in progress, or 0 if there is none."""
    raw = txn.get(Table.META, keys.SWEEP)
    return 0 if raw is None else int(cbor.loads(raw)[0])


def name_limit_error(field: str, name: str) -> InvalidRequest:
    """Return the rejection for a new name when the table is full. ``field`` is ``"queue"`` or ``"type"``."""
    return InvalidRequest.of(
        field,
        name,
        f"the cluster has reached its limit of {limits.NAMES_MAX:,} {field} names, including those of finished tasks. "
        "Use an existing name, or purge finished tasks to free their names",
    )


def find_number(txn: ReadTxn, kind: bytes, name: str) -> int | None:
    """Look up a name's number directly in the store. Return None if the name is not interned."""
    raw = txn.get(Table.NAMES, keys.number_by_name(kind, name))
    return None if raw is None else keys.unpack_number(raw)[0]


def find_name(txn: ReadTxn, kind: bytes, number: int) -> str:
    """Look up the name for a number directly in the store."""
    raw = txn.get(Table.NAMES, keys.name_by_number(kind, number))
    if raw is None:
        raise AssertionError(f"interned name {number} of kind {kind!r} is missing from the store")
    return raw.decode()
