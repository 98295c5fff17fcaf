"""The write buffer gives the same results as the transaction behind it, with fewer calls."""

import random
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tq import limits, portability
from tq.sim.clock import VirtualClock
from tq.store import buffered_txn, lmdb_txn
from tq.store.buffered_txn import BufferedTxn
from tq.store.lmdb_store import LmdbStore
from tq.store.memory import MemoryStore
from tq.store.store import StoreFull
from tq.store.tables import Table
from tq.system import RealDisk

TASKS, KEYS = Table.TASKS, Table.KEYS


class RecordingTxn:
    def __init__(self) -> None:
        self.calls: list[str] = []
        self._txn = MemoryStore().txn

    def __getattr__(self, name: str) -> Any:
        self.calls.append(name)
        return getattr(self._txn, name)


def choose_call(rng: random.Random, key_count: int) -> tuple[Any, ...]:
    keys = [b"%02d" % rng.randrange(key_count) for _ in range(rng.randint(2, 9))]
    bounds = (rng.choice([b"", keys[0]]), rng.choice([None, keys[1]]), rng.randrange(6))
    calls = [
        ("get", keys[0]),
        ("get_many", keys),
        ("first", *keys[:2]),
        ("scan", *bounds),
        ("scan_back", *bounds),
        ("put", keys[0], rng.randbytes(2)),
        ("put_many", [(key, rng.randbytes(rng.randrange(2))) for key in keys]),
        ("delete", keys[0]),
        ("delete_many", keys),
    ]
    return ("count",) if rng.random() < 0.01 else rng.choice(calls)


@pytest.mark.parametrize(("table", "key_count"), [(TASKS, 4), (TASKS, 80), (Table.READY, 80), (KEYS, 4), (KEYS, 80)])
@pytest.mark.parametrize("capacity_bytes", [0, 500, limits.MIB])
def test_results_do_not_depend_on_flushes(
    capacity_bytes: int, table: Table, key_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffered_txn, "SORTED_ROWS_MAX", 30)
    rng, direct, inner = random.Random(1), MemoryStore().txn, MemoryStore().txn
    buffered = BufferedTxn(inner)
    buffered.reset(capacity_bytes)
    for _ in range(4_000):
        name, *arguments = choose_call(rng, key_count)
        # The representation includes the order of a dictionary.
        assert repr(getattr(buffered, name)(table, *arguments)) == repr(getattr(direct, name)(table, *arguments))
    buffered.flush()
    assert inner.scan(table, b"", None, 99) == direct.scan(table, b"", None, 99)


def test_new_rows_cost_one_lookup_and_one_write_in_total() -> None:
    inner = RecordingTxn()
    buffered = BufferedTxn(inner)
    buffered.reset(limits.MIB)
    for key in [b"%03d" % number for number in range(100)]:
        for old, new in ((None, b"pending"), (b"pending", b"running"), (b"running", b"completed")):
            assert buffered.get(TASKS, key) == old
            buffered.put(TASKS, key, new)
    buffered.flush()
    assert inner.calls == ["get", "scan_back", "put_many"]


def test_scans_between_writes_to_keys_cause_no_flush() -> None:
    inner = RecordingTxn()
    buffered = BufferedTxn(inner)
    buffered.reset(limits.MIB)
    for key in [b"%03d" % number for number in range(100)]:
        buffered.put(KEYS, key, b"")
        assert buffered.first(KEYS, key, b"z") == (key, b"")
    assert "put_many" not in inner.calls


def test_full_map_fails_the_write_instead_of_a_later_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(portability, "has_address_space", lambda _size: False)
    monkeypatch.setattr(limits, "MAP_HEADROOM_BYTES", 0)
    store = LmdbStore.open(RealDisk(str(tmp_path)), "store", VirtualClock(), map_bytes=limits.MIB, maps_free_space=True)
    with closing(store), pytest.raises(StoreFull):
        store.txn.put(TASKS, b"large", bytes(limits.MIB))


@pytest.mark.parametrize("gaps_max", [2, 64])
def test_remembered_gaps_do_not_change_results(gaps_max: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lmdb_txn, "GAPS_MAX", gaps_max)
    rng, direct = random.Random(1), MemoryStore().txn
    with closing(LmdbStore.open(RealDisk(str(tmp_path)), "store", VirtualClock(), maps_free_space=False)) as store:
        for _ in range(20_000):
            name, *arguments = choose_call(rng, 60)
            if name.startswith(("put", "delete")) and rng.random() < 0.8:  # Let the reads find many gaps first.
                continue
            assert getattr(store.txn, name)(KEYS, *arguments) == getattr(direct, name)(KEYS, *arguments)
