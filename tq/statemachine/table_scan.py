"""Rows of a table, read page by page as far as they are taken."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair, ReadTxn

PAGE_ROWS: Final = 1_000


def scan(txn: ReadTxn, table: Table, prefix: bytes = b"") -> Iterator[Pair]:
    """All whose keys begin so. Of a table that is bounded elsewhere."""
    return scan_range(txn, table, prefix or b"\x00", keys.prefix_end(prefix) if prefix else None, PAGE_ROWS)


def scan_range(
    txn: ReadTxn, table: Table, start: bytes, stop: bytes | None, page_rows: int, *, is_reversed: bool = False
) -> Iterator[Pair]:
    """From ``start`` to before ``stop``; back: the last one first."""
    read = txn.scan_back if is_reversed else txn.scan
    while stop is None or start < stop:
        page = read(table, start, stop, page_rows)
        yield from page
        if len(page) < page_rows:
            return
        if is_reversed:
            stop = page[-1][0]
        else:
            start = page[-1][0] + b"\x00"
