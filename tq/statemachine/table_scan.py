"""Lazy iteration over the rows of a store table, one page at a time."""

from collections.abc import Iterator
from typing import Final

from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair, ReadTxn

PAGE_ROWS: Final = 1_000


def scan(txn: ReadTxn, table: Table, prefix: bytes = b"") -> Iterator[Pair]:
    """Iterate over all rows whose keys start with ``prefix``. Use this only where the number of rows is bounded."""
    return scan_range(txn, table, prefix or keys.LOWEST, keys.prefix_end(prefix) if prefix else None, PAGE_ROWS)


def scan_range(
    txn: ReadTxn, table: Table, start: bytes, stop: bytes | None, page_rows: int, *, is_reversed: bool = False
) -> Iterator[Pair]:
    """Iterate over the rows from ``start`` up to but excluding ``stop``, optionally in descending order."""
    read_page = txn.scan_back if is_reversed else txn.scan
    while stop is None or start < stop:
        page = read_page(table, start, stop, page_rows)
        yield from page
        if len(page) < page_rows:
            return
        if is_reversed:
            stop = page[-1][0]
        else:
            start = keys.after(page[-1][0])
