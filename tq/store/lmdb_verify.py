"""Verifies one commit of a store that is in use, without endangering the process.

LMDB can abort the process on a corrupt page, and an unreadable sector in its memory map raises SIGBUS. The pages are
therefore read with ordinary system calls (``lmdb_pages.py``). The caller must hold a read transaction on the commit, so
that its pages are not reused.

The daily scan counts the rows only of tables that fit in one of its steps.
"""

from collections.abc import Iterator

from crc32c import crc32c

from tq.store import lmdb_file
from tq.store.lmdb_pages import CorruptPage, Pages, Tree
from tq.store.lmdb_rows import BATCH_BYTES_MAX, BATCH_ROWS_MAX, FORMAT_ROW, VALID_CRC
from tq.store.store import RowPosition
from tq.store.tables import Table


def verify_commit(pages: Pages, start: RowPosition) -> Iterator[tuple[int, RowPosition]]:
    """Verify the rows after ``start``, and yield the size and the last row of each short step.

    Raises CorruptPage or OSError.
    """
    trees, has_checksums = _verify_roots(pages, with_free_list=start == RowPosition())
    for table in Table:
        if table >= start.table:
            tree, after = trees[lmdb_file.table_name(table)], start.key if table == start.table else b""
            yield from _verify_table(pages, table, tree, after, has_checksums=has_checksums)


def verify_for_copy(pages: Pages) -> Iterator[int]:
    """Verify all rows in the order in which LMDB copies them, and yield the size of the pages of each short step.

    Raises CorruptPage or OSError.
    """
    trees, has_checksums = _verify_roots(pages, with_free_list=True)
    counted_bytes = pages.strictly_read_bytes
    for table in sorted(Table, key=lmdb_file.table_name):
        for _step in _verify_table(pages, table, trees[lmdb_file.table_name(table)], b"", has_checksums=has_checksums):
            yield pages.strictly_read_bytes - counted_bytes
            counted_bytes = pages.strictly_read_bytes


def _verify_roots(pages: Pages, *, with_free_list: bool) -> tuple[dict[bytes, Tree], bool]:
    """Return the tables by name, and whether their rows have checksums."""
    trees = pages.list_tables()
    if trees.keys() != set(map(lmdb_file.table_name, Table)) or any(tree.flags for tree in trees.values()):
        raise CorruptPage("the list of tables is invalid")
    if with_free_list and not pages.has_readable_free_list():
        raise CorruptPage("the list of free pages is invalid")
    return trees, FORMAT_ROW in pages.read_rows_strictly(trees[lmdb_file.table_name(Table.META)])


def _verify_table(
    pages: Pages, table: Table, tree: Tree, after: bytes, *, has_checksums: bool
) -> Iterator[tuple[int, RowPosition]]:
    count = size = 0
    for count, (key, value) in enumerate(pages.read_rows_strictly(tree, after), 1):
        if has_checksums and crc32c(key + value, table) != VALID_CRC and (key, value) != FORMAT_ROW:
            raise CorruptPage(f"row {key[:64].hex()} of table {table.name} does not match its checksum")
        size += len(key) + len(value)
        if size >= BATCH_BYTES_MAX or count % BATCH_ROWS_MAX == 0:
            yield size, RowPosition(table, key)
            size = 0
    if not after and count != tree.row_count:
        raise CorruptPage(f"table {table.name} has {count} rows instead of {tree.row_count}")
    if size:
        yield size, RowPosition(table, key)
