"""The transaction interface through which the state machine reads and writes the store.

``lmdb_store.py`` and ``memory.py`` implement it, and one conformance suite tests both. Tables are ordered by key bytes.
Scans return lists of at most ``limit`` rows, so a caller may change a table while iterating over the result.
"""

from collections.abc import Iterable
from typing import Protocol

from tq.store.tables import Table

Pair = tuple[bytes, bytes]


class ReadTxn(Protocol):
    def get(self, table: Table, key: bytes) -> bytes | None: ...

    def get_many(self, table: Table, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return the values of those ``keys`` that exist."""
        ...

    def first(self, table: Table, start: bytes, stop: bytes) -> Pair | None:
        """Return the first row with ``start <= key < stop``, or None."""
        ...

    def scan(self, table: Table, start: bytes, stop: bytes | None, limit: int) -> list[Pair]:
        """Return up to ``limit`` rows with ``start <= key < stop`` in ascending order. If ``stop`` is None, there is no
        upper limit.
        """
        ...

    def scan_back(self, table: Table, start: bytes, stop: bytes | None, limit: int) -> list[Pair]:
        """Return up to ``limit`` rows with ``start <= key < stop`` in descending order."""
        ...

    def count(self, table: Table) -> int: ...


class Txn(ReadTxn, Protocol):
    """A read-write transaction. It sees its own changes immediately, and they become durable at the next checkpoint."""

    def put(self, table: Table, key: bytes, value: bytes) -> None: ...
    def put_many(self, table: Table, pairs: Iterable[Pair]) -> None: ...
    def delete(self, table: Table, key: bytes) -> bool:
        """Delete a row, and return whether it existed."""
        ...

    def delete_many(self, table: Table, keys: Iterable[bytes]) -> int:
        """Delete rows, and return how many existed. This is fastest for adjacent keys in ascending order."""
        ...
