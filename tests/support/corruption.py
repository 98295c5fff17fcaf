"""Corrupts the store of a stopped node, as a faulty disk would."""

from __future__ import annotations

import mmap
import os
import random
from pathlib import Path

PAGE_BYTES = mmap.PAGESIZE
FLIP, ZERO, TRUNCATE = KINDS = ("flipped bit", "zeroed page", "truncation")


def store_file(data_dir: Path) -> Path:
    return data_dir / "store" / "data.mdb"


def corrupt_randomly(data_dir: Path, kind: str, rng: random.Random) -> int:
    """Inject one fault at an offset that is not blank, and return that offset."""
    with store_file(data_dir).open("r+b", buffering=0) as file:
        size, descriptor = file.seek(0, os.SEEK_END), file.fileno()
        offset = rng.randrange(size)
        while not any(os.pread(descriptor, 16, offset)):
            offset = rng.randrange(size)
        if kind == FLIP:
            os.pwrite(descriptor, bytes([os.pread(descriptor, 1, offset)[0] ^ 1 << rng.randrange(8)]), offset)
        elif kind == ZERO:
            os.pwrite(descriptor, bytes(PAGE_BYTES), offset - offset % PAGE_BYTES)
        else:
            file.truncate(offset)
    return offset


def flip(data_dir: Path, pattern: bytes, offset: int = 0, mask: int = 1) -> None:
    """Flip bits in one byte of every occurrence of ``pattern``, because free pages can hold old copies of a row."""
    data, changed = store_file(data_dir).read_bytes(), bytearray(pattern)
    assert pattern in data
    changed[offset] ^= mask
    store_file(data_dir).write_bytes(data.replace(pattern, changed))


def zero_pages(data_dir: Path, pattern: bytes) -> None:
    """Zero every page that contains ``pattern``."""
    data = bytearray(store_file(data_dir).read_bytes())
    assert pattern in data
    while (offset := data.find(pattern)) >= 0:
        start = offset - offset % PAGE_BYTES
        data[start : start + PAGE_BYTES] = bytes(PAGE_BYTES)
    store_file(data_dir).write_bytes(data)


def names_remedy(output: str) -> bool:
    """Return whether a broker's or doctor's output tells an operator that a node is corrupt, and what to do."""
    return "corrupt" in output and "tq cluster rebuild" in output
