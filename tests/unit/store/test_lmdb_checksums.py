"""Row checksums: a corrupt row is never returned, never hides another row, and is never copied."""

import random
import re
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import product
from pathlib import Path

import pytest

from tests.support import corruption
from tq.errors import DataDamaged, Unsupported
from tq.sim.clock import VirtualClock
from tq.store.digest import state_digest
from tq.store.lmdb_reader import open_reader
from tq.store.lmdb_store import ONLINE_CONVERSION_BYTES_MAX, LmdbStore
from tq.store.tables import Table
from tq.store.txn import Pair, Txn
from tq.system import RealDisk

SPECS = Table.SPECS
ROWS = {b"key %03d" % number: b"value %03d" % number * (900 if number == 7 else 5) for number in range(300)}
KEY = b"key 020"
READS: dict[str, Callable[[Txn], object]] = {
    "get": lambda txn: txn.get(SPECS, KEY),
    "get_many": lambda txn: txn.get_many(SPECS, [b"z", KEY, b"a"]),
    "first": lambda txn: txn.first(SPECS, KEY, KEY + b"\0"),
    "scan": lambda txn: txn.scan(SPECS, KEY, KEY + b"\0", 9),
    "scan_back": lambda txn: txn.scan_back(SPECS, KEY, KEY + b"\0", 9),
}
DELETIONS: dict[str, Callable[[Txn], object]] = {
    "delete": lambda txn: txn.delete(SPECS, KEY),
    "delete_many": lambda txn: txn.delete_many(SPECS, [KEY]),
}


def open_store(data: Path, *, has_buffer: bool = False) -> closing[LmdbStore]:
    return closing(LmdbStore.open(RealDisk(str(data)), "store", VirtualClock(), maps_free_space=has_buffer))


def salvage(data: Path) -> tuple[list[Pair], bool]:
    """Return the readable rows, and whether a loss was reported."""
    with open_reader(RealDisk(str(data)), "store") as reader:
        rows = [row for table, batch in reader.read_rows() if table is SPECS for row in batch]
        return rows, any(not damage.is_corrected for damage in reader.damage)


def find_branch_key(data: Path) -> int:
    """Return the offset of a key in the table's inner page, where no value follows it."""
    match = re.search(rb"\x07\0key \d\d\d(?<!007)(?!value)", corruption.store_file(data).read_bytes())
    assert match is not None
    return match.start() + 2


@pytest.fixture
def data(tmp_path: Path) -> Path:
    with open_store(tmp_path) as store:
        store.add_checksums_if_small()
        store.txn.put_many(SPECS, ROWS.items())
        store.checkpoint(9)
    return tmp_path


@pytest.mark.parametrize("name", READS)
def test_corrupt_value_is_not_returned(data: Path, name: str) -> None:
    corruption.flip(data, ROWS[KEY])
    with open_store(data) as store, pytest.raises(DataDamaged, match=KEY.hex()):
        READS[name](store.txn)


@pytest.mark.parametrize("mask", [0x40, 0x80], ids=["lower", "higher"])
@pytest.mark.parametrize("name", READS | DELETIONS)
def test_row_with_a_corrupt_key_is_not_reported_as_absent(data: Path, name: str, mask: int) -> None:
    corruption.flip(data, KEY + ROWS[KEY], 0, mask)
    with open_store(data) as store, pytest.raises(DataDamaged):
        (READS | DELETIONS)[name](store.txn)


@pytest.mark.parametrize("mask", [0x40, 0x80], ids=["lower", "higher"])
@pytest.mark.parametrize("key", [KEY, max(ROWS)])
def test_buffer_hides_no_corrupt_key(data: Path, key: bytes, mask: int) -> None:
    corruption.flip(data, key + ROWS[key], 0, mask)
    with open_store(data, has_buffer=True) as store, pytest.raises(DataDamaged):
        [store.txn.get(SPECS, wanted) for wanted in (b"key 150 is absent", key)]
    with open_store(data, has_buffer=True) as store:
        store.txn.put(SPECS, key, b"new")
        with pytest.raises(DataDamaged):
            store.checkpoint(10)


@pytest.mark.parametrize("first_byte", [b"a", b"z"])
def test_corrupt_inner_page_neither_hides_rows_nor_is_copied(data: Path, first_byte: bytes) -> None:
    with corruption.store_file(data).open("r+b") as file:
        file.seek(find_branch_key(data))
        file.write(first_byte)
    with open_store(data) as store, pytest.raises(DataDamaged):
        assert all(store.txn.get(SPECS, key) == ROWS[key] for key in random.Random(1).sample(list(ROWS), len(ROWS)))
    with open_store(data) as store, pytest.raises(DataDamaged):
        sum(store.copy().verify())


def test_conversion_keeps_the_state_and_is_part_of_the_transaction(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        store.txn.put_many(SPECS, ROWS.items())
        store.checkpoint(9)
        digest = state_digest(store.txn)
        store.add_checksums_if_small()
        assert (store.format, state_digest(store.txn)) == (2, digest)
        store.rollback()
        assert (store.format, state_digest(store.txn)) == (1, digest)
        store.txn.put(SPECS, b"large", bytes(ONLINE_CONVERSION_BYTES_MAX))
        store.add_checksums_if_small()
        assert store.format == 1


def test_reader_finds_the_rows_below_a_lost_inner_page(data: Path) -> None:
    with corruption.store_file(data).open("r+b") as file:
        file.seek(find_branch_key(data) // corruption.PAGE_BYTES * corruption.PAGE_BYTES)
        file.write(bytes(corruption.PAGE_BYTES))
    assert salvage(data) == (list(ROWS.items()), False)


def test_reader_returns_only_true_rows_and_reports_every_loss(data: Path) -> None:
    with open_store(data) as store:
        store.checkpoint(10)  # Now both of the file's commits have the rows.
    intact, rng, losses = corruption.store_file(data).read_bytes(), random.Random(1), 0
    for kind in corruption.KINDS * 100:
        corruption.store_file(data).write_bytes(intact)
        corruption.corrupt_randomly(data, kind, rng)
        with suppress(DataDamaged, Unsupported):
            rows, has_loss = salvage(data)
            assert dict(rows).items() <= ROWS.items()
            assert has_loss or rows == list(ROWS.items())
            losses += has_loss
    assert losses > 20


@pytest.mark.parametrize("batch_rows", [1, 10, 100])
def test_new_rows_cannot_hide_a_corrupt_key(data: Path, batch_rows: int) -> None:
    intact = corruption.store_file(data).read_bytes()
    new_rows = [(b"key %03d" % number, b"new") for number in range(300, 400)]
    for key in list(ROWS)[-20:]:
        corruption.store_file(data).write_bytes(intact)
        corruption.flip(data, key + ROWS[key], 0, 0x80)
        with open_store(data) as store, pytest.raises(DataDamaged):  # noqa: PT012 - either operation may notice
            for start in range(0, len(new_rows), batch_rows):
                if batch_rows == 1:
                    store.txn.put(SPECS, *new_rows[start])
                else:
                    store.txn.put_many(SPECS, new_rows[start : start + batch_rows])
            store.txn.get(SPECS, key)


@pytest.mark.parametrize("mask", [0x40, 0x80], ids=["lower", "higher"])
def test_corrupt_key_cannot_silently_misplace_a_part_of_a_batch(tmp_path: Path, mask: int) -> None:
    old = {b"key %012d" % number: b"old" * 7 for number in range(0, 2_100, 7)}
    with open_store(tmp_path) as store:
        store.add_checksums_if_small()
        store.txn.put_many(SPECS, old.items())
        store.checkpoint(9)
    intact = corruption.store_file(tmp_path).read_bytes()
    for key, start in product(list(old)[45:60], range(295, 310)):
        new = {b"key %012d" % number: b"n" for number in range(start, start + 60)}
        corruption.store_file(tmp_path).write_bytes(intact)
        corruption.flip(tmp_path, key + old[key], 0, mask)
        with open_store(tmp_path) as store, suppress(DataDamaged):
            store.txn.put_many(SPECS, new.items())
            assert store.txn.count(SPECS) == len(old | new)
