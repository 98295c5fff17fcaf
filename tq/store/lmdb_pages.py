"""Parses the pages of an LMDB file without LMDB, which can crash on a corrupt page and cannot skip one.

This is the layout of data version 1 on 64-bit systems, in which ``lmdb_file.open_environment`` creates every store. The
version is checked when a file is opened. A tree's *branch* pages refer to other pages, and its *leaf* pages hold the
rows. A large value is in consecutive *overflow* pages. The main tree lists the tables, and the free tree lists the
unused pages.
"""

import mmap
import struct
import sys
from collections.abc import Iterator
from operator import lt
from typing import Final, NamedTuple

from tq import limits
from tq.store.lmdb_file import HEADER_BYTES, HEADER_OFFSET, Header
from tq.store.store import KEY_BYTES_MAX
from tq.store.txn import Pair
from tq.system import File

_SIGNATURE: Final = struct.Struct("=II").pack(0xBEEFC0DE, 1)  # The magic number and the data version.
_FREE_TREE_AT: Final = 24  # Within a header.
_MAIN_TREE_AT: Final = 72
_TREE: Final = struct.Struct("=4xH2x5Q")  # The fields of `Tree`.
_PAGE: Final = struct.Struct("=Q2xHH2x")  # page number, flags, end of the node offsets
_NODE: Final = struct.Struct(
    "=IHH"
)  # value size, flags, key size. In a branch, the first two are the child's page number.
_NUMBER: Final = struct.Struct("=Q")
_OVERFLOW_PAGE: Final = struct.Struct("=Q2xHI")  # page number, flags, page count
_BRANCH, _LEAF, _OVERFLOW = 1, 2, 4
_DEPTH_MAX: Final = 32  # LMDB's limit
_ABOVE_ALL_KEYS: Final = b"\xff" * (KEY_BYTES_MAX + 1)
_HAS_OVERFLOW: Final = 1
_NO_PAGE: Final = (1 << 64) - 1
_VALUE_BYTES_MAX: Final = 256 * limits.MIB  # Far above any real row. It limits what a corrupt size can allocate.


class CorruptPage(Exception):
    """A page or one of its rows is invalid."""


class Tree(NamedTuple):
    flags: int
    branch_pages: int
    leaf_pages: int
    overflow_pages: int
    row_count: int
    root: int


class _Page(NamedTuple):
    is_leaf: bool
    data: bytes
    node_offsets: list[int]


def find_headers(file: File) -> list[Header]:
    """Return the file's valid headers, oldest first."""
    first = Header(HEADER_OFFSET, file.read(HEADER_OFFSET, HEADER_BYTES))
    offset = HEADER_OFFSET + (first.page_bytes if _is_valid(first) else mmap.PAGESIZE)
    headers = filter(_is_valid, (first, Header(offset, file.read(offset, HEADER_BYTES))))
    return sorted(headers, key=lambda header: header.commit_id)


def _is_valid(header: Header) -> bool:
    fields = header.fields
    return len(fields) == HEADER_BYTES and fields.startswith(_SIGNATURE) and header.page_bytes.bit_count() == 1


class Pages:
    """The pages of the commit that ``header`` describes. The methods raise OSError if the disk fails.

    Attributes:
        strictly_read_bytes: The size of the pages that ``read_rows_strictly`` has read.
    """

    def __init__(self, file: File, header: Header) -> None:
        self.strictly_read_bytes = 0
        self._file = file
        self._header = header
        self._page_bytes = header.page_bytes
        self._page_count = min(header.last_page + 1, file.size() // header.page_bytes)

    @property
    def file_bytes(self) -> int:
        return (self._header.last_page + 1) * self._header.page_bytes

    def measure(self, tree: Tree) -> int:
        """Return the size of a tree's pages in bytes."""
        return (tree.branch_pages + tree.leaf_pages + tree.overflow_pages) * self._header.page_bytes

    def measure_compacted(self) -> int:
        """Return the size of a compacted copy, computed as LMDB does. Raises CorruptPage."""
        free_tree = Tree(*_TREE.unpack_from(self._header.fields, _FREE_TREE_AT))
        free_pages = 0
        for row in self._read_tree(_FREE_TREE_AT):
            if row is None or len(row[1]) < _NUMBER.size:
                raise CorruptPage("the list of free pages is invalid")
            free_pages += _NUMBER.unpack_from(row[1])[0]
        size = self.file_bytes - free_pages * self._page_bytes - self.measure(free_tree)
        if size <= 0:
            raise CorruptPage("the list of free pages is longer than the file")
        return size

    def list_tables(self) -> dict[bytes, Tree]:
        """Return the readable tables by name."""
        rows = filter(None, self._read_tree(_MAIN_TREE_AT))
        return {name: Tree(*_TREE.unpack(value)) for name, value in rows if len(value) == _TREE.size}

    def list_leaves(self, tree: Tree) -> Iterator[int | None]:
        """Yield the numbers of a tree's leaves in key order, and None for each unreadable page."""
        stack, seen = [] if tree.root == _NO_PAGE else [tree.root], set()
        while stack:
            number = stack.pop()
            page = None if number in seen else self._read_page(number)
            seen.add(number)
            if page is None:
                yield None
            elif page.is_leaf:
                yield number
            else:
                stack += [_read_child(page.data, offset) for offset in reversed(page.node_offsets)]

    def list_used_pages(self) -> Iterator[int]:
        """Yield the pages that are not free, or none if that is unknown, because free pages hold outdated rows."""
        rows = list(self._read_tree(_FREE_TREE_AT))
        lists = [value for _commit, value in filter(None, rows) if value and len(value) % _NUMBER.size == 0]
        if len(lists) == len(rows):
            free: set[int] = set()
            for value in lists:
                count, *numbers = memoryview(value).cast("Q")
                free.update(numbers[:count])
            yield from (number for number in range(self._page_count) if number not in free)

    def read_leaf(self, number: int | None) -> Iterator[Pair | None]:
        """Yield a leaf's rows, and None for each unreadable one. A page that is not a leaf yields one None."""
        page = None if number is None else self._read_page(number)
        if page is None or not page.is_leaf:
            yield None
        else:
            yield from (self._read_row(page.data, offset) for offset in page.node_offsets)

    def has_readable_free_list(self) -> bool:
        return None not in self._read_tree(_FREE_TREE_AT)

    def read_rows_strictly(self, tree: Tree, after: bytes = b"") -> Iterator[Pair]:
        """Yield a table's rows with keys above ``after``. Raises CorruptPage unless a search would find each one."""
        # Each entry is a page, its depth, and the range of keys for which a search arrives there.
        stack = [] if tree.root == _NO_PAGE else [(tree.root, 1, b"", _ABOVE_ALL_KEYS)]
        while stack:
            number, depth, low, high = stack.pop()
            page = self._read_page(number)
            if page is None or depth > _DEPTH_MAX or max(page.node_offsets) + _NODE.size > len(page.data):
                raise CorruptPage(f"page {number} is invalid")
            data, offsets = page.data, page.node_offsets
            self.strictly_read_bytes += len(data)
            nodes = [(offset + _NODE.size, *_NODE.unpack_from(data, offset)) for offset in offsets]
            keys = [data[start : start + key_size] for start, _size, _flags, key_size in nodes]
            if not page.is_leaf:
                keys[0] = low  # A search ignores a branch's first key.
            ends = [*keys[1:], high]
            if keys[0] < low or not all(map(lt, keys, ends, strict=False)):
                raise CorruptPage(f"the keys in page {number} are out of order")
            if not page.is_leaf:
                children = reversed(list(zip(offsets, keys, ends, strict=True)))
                stack += [(_read_child(data, at), depth + 1, key, end) for at, key, end in children if end > after]
                continue
            for key, (start, size, flags, key_size) in zip(keys, nodes, strict=True):
                if key > after:
                    at = start + key_size
                    value = self._read_overflow(data[at : at + _NUMBER.size], size) if flags else data[at : at + size]
                    if flags & ~_HAS_OVERFLOW or len(value) != size:
                        raise CorruptPage(f"a row in page {number} is invalid")
                    yield key, value

    def _read_overflow(self, reference: bytes, size: int) -> bytes:
        """Return a large value. Raises CorruptPage unless its first page has a matching header."""
        number = int.from_bytes(reference, sys.byteorder)
        if number < self._page_count and size <= _VALUE_BYTES_MAX:
            data = self._file.read(number * self._page_bytes, _PAGE.size + size)
            stored_number, flags, count = _OVERFLOW_PAGE.unpack_from(data)
            fits = len(data) <= count * self._page_bytes and number + count <= self._page_count
            if stored_number == number and flags == _OVERFLOW and fits:
                self.strictly_read_bytes += count * self._page_bytes
                return data[_PAGE.size :]
        raise CorruptPage(f"the large value at page {number} is invalid")

    def _read_tree(self, offset: int) -> Iterator[Pair | None]:
        for number in self.list_leaves(Tree(*_TREE.unpack_from(self._header.fields, offset))):
            yield from self.read_leaf(number)

    def _read_page(self, number: int) -> _Page | None:
        if number >= self._page_count:
            return None
        data = self._file.read(number * self._page_bytes, self._page_bytes)
        stored_number, flags, end = _PAGE.unpack_from(data)
        if stored_number != number or flags not in (_BRANCH, _LEAF) or end % 2 or not _PAGE.size < end <= len(data):
            return None
        return _Page(flags == _LEAF, data, memoryview(data)[_PAGE.size : end].cast("H").tolist())

    def _read_row(self, data: bytes, offset: int) -> Pair | None:
        try:
            size, flags, key_size = _NODE.unpack_from(data, offset)
            start = offset + _NODE.size + key_size
            if flags & _HAS_OVERFLOW:
                [number] = _NUMBER.unpack_from(data, start)
                if number >= self._page_count or size > _VALUE_BYTES_MAX:
                    return None
                value = self._file.read(number * self._page_bytes + _PAGE.size, size)
            else:
                value = data[start : start + size]
        except struct.error:
            return None
        return (data[start - key_size : start], value) if 0 < key_size <= KEY_BYTES_MAX and len(value) == size else None


def _read_child(data: bytes, offset: int) -> int:
    if offset + _NODE.size > len(data):
        return _NO_PAGE
    low, high, _key_size = _NODE.unpack_from(data, offset)
    return int(low | high << 32)
