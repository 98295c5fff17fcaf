"""Corrupts the store of a stopped or paused node, as a faulty disk would."""

import mmap
import os
import random
import time
from contextlib import closing, suppress
from pathlib import Path

from tq import Client
from tq.devserver.processes import Broker, ProcessFailed
from tq.diagnosis.nodes import find_corrupt_nodes
from tq.store.lmdb_pages import Pages, find_headers
from tq.system import RealDisk

PAGE_BYTES = mmap.PAGESIZE
FLIP, ZERO, TRUNCATE = KINDS = ("flipped bit", "zeroed page", "truncation")
LOST_WRITE, OUTDATED_LEAF = REVERSIONS = ("lost write", "outdated leaf")
PAGE_NUMBER_BYTES = 8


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


def revert_page(data_dir: Path, older_dir: Path, kind: str, rng: random.Random) -> None:
    """Give one leaf that is in use contents from an older copy of the store, whose checksums are valid.

    A lost write leaves whatever the position held before. In the worst case, that is an older version of the same leaf.
    """
    leaves, old_leaves = _read_leaves(data_dir), _read_leaves(older_dir)
    data, old_data = store_file(data_dir).read_bytes(), store_file(older_dir).read_bytes()

    def contents(file: bytes, number: int) -> bytes:
        return file[number * PAGE_BYTES + PAGE_NUMBER_BYTES : (number + 1) * PAGE_BYTES]

    if kind == LOST_WRITE:
        pairs = [
            (number, number) for number in leaves if contents(old_data, number) not in (b"", contents(data, number))
        ]
    else:
        pairs = [
            (number, old_number)
            for number, rows in leaves.items()
            for old_number, old_rows in old_leaves.items()
            if rows != old_rows and rows.keys() & old_rows.keys()
        ]
    number, old_number = rng.choice(pairs)
    with store_file(data_dir).open("r+b") as file:
        file.seek(number * PAGE_BYTES + PAGE_NUMBER_BYTES)
        file.write(contents(old_data, old_number))


def _read_leaves(data_dir: Path) -> dict[int, dict[tuple[bytes, bytes], bytes]]:
    """Return each leaf of the last commit by its page number, with its values by table and key."""
    with closing(RealDisk(str(data_dir)).open("store/data.mdb")) as file:
        pages = Pages(file, find_headers(file)[-1])
        return {
            number: {(name, key): value for key, value in filter(None, pages.read_leaf(number))}
            for name, tree in pages.list_tables().items()
            for number in filter(None, pages.list_leaves(tree))
        }


def flip(data_dir: Path, pattern: bytes, offset: int = 0, mask: int = 1) -> None:
    """Flip bits in one byte of every occurrence of ``pattern``, because free pages can hold old copies of a row."""
    data, changed = store_file(data_dir).read_bytes(), bytearray(pattern)
    assert pattern in data
    changed[offset] ^= mask
    with store_file(data_dir).open("r+b") as file:  # A truncation would crash a process that has mapped the file.
        file.write(data.replace(pattern, changed))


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


def is_reported(client: Client, node: Broker) -> bool:
    """Return whether the cluster status lists a node as corrupt."""
    return node.name in find_corrupt_nodes(client.cluster_status())


def wait_for_start(client: Client, node: Broker, seconds: float) -> None:
    """Wait until a node that may be corrupt is ready, has reported its corruption, or has exited."""
    deadline = time.monotonic() + seconds
    while node.alive and not node.is_ready() and not is_reported(client, node):
        if time.monotonic() > deadline:
            raise ProcessFailed(f"{node.name} neither became ready nor reported corruption\n{node.tail()}")
        with suppress(ProcessFailed):
            node.wait(0.2)
