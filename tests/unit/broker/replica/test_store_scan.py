"""The daily scan and the verification of copies, on real stores."""

import random
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import structlog

from tests.support import corruption
from tq.broker.core.background import InlineRunner
from tq.broker.offline.compact import replace_with_copy
from tq.broker.replica.snapshot_install import add_missing_checksums
from tq.broker.replica.store_scan import FIRST_SCAN_MS, SCAN_INTERVAL_MS, STEP_INTERVAL_MS, StoreScan
from tq.errors import DataDamaged
from tq.sim.clock import VirtualClock
from tq.statemachine import format_version
from tq.statemachine.log_formats import OLDEST_LIVE
from tq.store.lmdb_store import LmdbStore
from tq.store.store import CopyFailed, RowPosition
from tq.store.tables import Table
from tq.system import RealDisk

ROWS = [
    (b"key %04d" % number, b"value %04d" % number + bytes(200 if number % 500 else 9_000)) for number in range(4_500)
]


def open_store(data: Path) -> closing[LmdbStore]:
    return closing(LmdbStore.open(RealDisk(str(data)), "store", VirtualClock()))


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    with open_store(tmp_path) as store:
        store.add_checksums_if_small()
        store.txn.put_many(Table.SPECS, ROWS)
        store.checkpoint(1)
        yield store


@pytest.mark.parametrize("number", [0, 1_999, 2_000, 4_499])
def test_next_scan_finds_a_row_and_the_finding_lasts_until_a_repair(
    store: LmdbStore, tmp_path: Path, number: int
) -> None:
    clock = VirtualClock()
    context: Any = SimpleNamespace(store=store, clock=clock, log=structlog.get_logger(), new_background=InlineRunner)
    scan = StoreScan(context)

    def find_after(delay_ms: int) -> str | None:
        clock.advance_ms(delay_ms)
        for _ in range(5):
            scan.tick()
            scan.tick()
            assert store.statistics().readers == 0
            clock.advance_ms(STEP_INTERVAL_MS)
        return store.finding

    assert find_after(FIRST_SCAN_MS) is None
    corruption.flip(tmp_path, b"value %04d" % number)
    assert find_after(SCAN_INTERVAL_MS // 2) is None
    assert ROWS[number][0].hex() in (find_after(SCAN_INTERVAL_MS // 2) or "")
    store.checkpoint(2)
    store.close()
    with open_store(tmp_path) as reopened, open_store(tmp_path / "intact") as intact:
        assert reopened.finding == store.finding
        replace_with_copy(reopened, intact)
    with open_store(tmp_path) as repaired:
        assert repaired.finding is None


def test_changing_store_raises_no_false_alarm(store: LmdbStore) -> None:
    rng = random.Random(1)
    for index in range(2, 40, 3):
        with closing(store.copy()) as copy:
            for later in range(index, index + 3):
                start = rng.randrange(len(ROWS))
                store.txn.delete_many(Table.SPECS, [key for key, _value in ROWS[start : start + 400]])
                for key, _value in rng.choices(ROWS, k=100):
                    store.txn.put(Table.SPECS, key, bytes(rng.choice((0, 100, 3_000, 20_000))))
                store.checkpoint(later)
            assert sum(copy.verify())
    assert store.finding is None


def test_no_flipped_bit_crashes_a_copy_or_reaches_its_rows(tmp_path: Path) -> None:
    rng = random.Random(1)
    with open_store(tmp_path) as store, corruption.store_file(tmp_path).open("r+b", buffering=0) as file:
        store.add_checksums_if_small()
        store.txn.put_many(Table.SPECS, [(key, value if len(value) > 999 else b"v") for key, value in ROWS[:250]])
        store.checkpoint(1)
        intact = file.read()
        with closing(store.copy()) as copy:
            rows = list(copy.read_rows())
            for _ in range(1_000):
                corruption.corrupt_randomly(tmp_path, corruption.FLIP, rng)
                with suppress(DataDamaged, CopyFailed):
                    copy.verify_part(RowPosition(), len(intact))
                    assert list(copy.read_rows()) == rows
                    assert b"".join(iter(copy.read, b""))
                copy.rewind()
                file.seek(0)
                file.write(intact)
        assert (store.failure, bool(store.finding)) == (None, True)


@pytest.mark.parametrize(
    ("log_format", "free_bytes", "store_format"),
    [(OLDEST_LIVE, 1 << 30, 2), (OLDEST_LIVE - 1, 1 << 30, 1), (OLDEST_LIVE, 1 << 20, 1)],
    ids=["converted", "old state", "no space"],
)
def test_installed_copy_gains_checksums(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, log_format: int, free_bytes: int, store_format: int
) -> None:
    monkeypatch.setattr(RealDisk, "free_bytes", lambda _disk: free_bytes)
    with open_store(tmp_path) as store:
        format_version.save(store.txn, log_format)
        store.txn.put_many(Table.SPECS, ROWS)
        store.checkpoint(7)
        data = b"".join(iter(store.copy().read, b""))
        (tmp_path / "received").write_bytes(data)
        intake = store.intake()
        assert intake.link("received")
        intake.finish(7)
        add_missing_checksums(intake)
        assert (tmp_path / "received").read_bytes() == data  # A restart verifies this file again.
        store.adopt(intake)()
        assert (store.format, store.checkpointed_index) == (store_format, 7)
        assert store.txn.scan(Table.SPECS, b"a", b"z", len(ROWS)) == ROWS
