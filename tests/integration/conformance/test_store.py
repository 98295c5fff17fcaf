"""The LMDB store and the in-memory store must behave identically."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tq.errors import Backpressure, DataDamaged, StorageFailed
from tq.sim.clock import VirtualClock
from tq.store.digest import state_digest
from tq.store.lmdb_store import LmdbStore
from tq.store.memory import MemoryStore
from tq.store.store import APPLIED_INDEX, KEY_BYTES_MAX, READERS_MAX, BadKey, CopyAborted, Store, unpack_index
from tq.store.tables import Table
from tq.system import RealDisk

LONG = os.environ.get("TQ_LONG") == "1"
TASKS, READY, META = Table.TASKS, Table.READY, Table.META

StoreFactory = Callable[[], Store]


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


@pytest.fixture(params=["lmdb", "lmdb with checksums", "lmdb with a buffer", "memory"])
def new_store(request: pytest.FixtureRequest, tmp_path: Path, clock: VirtualClock) -> Iterator[StoreFactory]:
    """Return a function that creates an empty store."""
    stores: list[Store] = []

    def new() -> Store:
        if request.param == "memory":
            store: Store = MemoryStore()
        else:
            disk = RealDisk(str(tmp_path / str(len(stores))))
            store = LmdbStore.open(disk, "store", clock, maps_free_space=request.param == "lmdb with a buffer")
        if request.param.startswith("lmdb with"):
            store.add_checksums_if_small()
            store.checkpoint(0)
        stores.append(store)
        return store

    yield new
    for store in stores:
        store.close()


@pytest.fixture
def store(new_store: StoreFactory) -> Store:
    return new_store()


def fill(store: Store, table: Table, *keys: bytes) -> None:
    for key in keys:
        store.txn.put(table, key, b"value of " + key)


def keys(pairs: list[tuple[bytes, bytes]]) -> list[bytes]:
    return [key for key, _ in pairs]


def test_put_get_replace_and_delete(store: Store) -> None:
    assert store.txn.get(TASKS, b"a") is None
    store.txn.put(TASKS, b"a", b"1")
    store.txn.put(TASKS, b"a", b"2")
    assert store.txn.get(TASKS, b"a") == b"2"
    assert store.txn.count(TASKS) == 1
    assert store.txn.delete(TASKS, b"a")
    assert not store.txn.delete(TASKS, b"a")
    assert store.txn.get(TASKS, b"a") is None
    assert store.txn.count(TASKS) == 0


def test_delete_many_removes_only_given_keys(store: Store) -> None:
    fill(store, TASKS, b"a", b"b", b"c", b"d", b"e")
    assert store.txn.delete_many(TASKS, []) == 0
    assert store.txn.delete_many(TASKS, [b"b", b"c"]) == 2
    assert keys(store.txn.scan(TASKS, b"", None, 9)) == [b"a", b"d", b"e"]
    assert store.txn.delete_many(TASKS, [b"e", b"c", b"a", b"a", b"z"]) == 2
    assert keys(store.txn.scan(TASKS, b"", None, 9)) == [b"d"]
    assert store.txn.delete_many(TASKS, [b"d", b"x"]) == 1
    assert store.txn.delete_many(TASKS, [b"d"]) == 0
    with pytest.raises(BadKey):
        store.txn.delete_many(TASKS, [b""])


def test_empty_value_is_stored(store: Store) -> None:
    store.txn.put(TASKS, b"a", b"")
    assert store.txn.get(TASKS, b"a") == b""
    assert store.txn.scan(TASKS, b"", None, 9) == [(b"a", b"")]
    assert store.txn.get_many(TASKS, [b"a"]) == {b"a": b""}
    assert store.txn.delete(TASKS, b"a")


def test_tables_are_independent(store: Store) -> None:
    for table in Table:
        store.txn.put(table, b"k", table.name.encode())
    for table in Table:
        assert store.txn.get(table, b"k") == table.name.encode()
    assert store.txn.delete(TASKS, b"k")
    assert store.txn.get(READY, b"k") == b"READY"


def test_scans_have_bounds_and_limits(store: Store) -> None:
    fill(store, READY, b"a", b"b", b"ba", b"c", b"d")
    scan, back = store.txn.scan, store.txn.scan_back
    assert keys(scan(READY, b"", None, 9)) == [b"a", b"b", b"ba", b"c", b"d"]
    assert keys(scan(READY, b"b", b"d", 9)) == [b"b", b"ba", b"c"]
    assert keys(scan(READY, b"b\0", b"d", 9)) == [b"ba", b"c"]
    assert keys(scan(READY, b"b", b"d", 2)) == [b"b", b"ba"]
    assert keys(scan(READY, b"e", None, 9)) == []
    assert keys(scan(READY, b"c", b"b", 9)) == []
    assert keys(scan(READY, b"", None, 0)) == []
    assert keys(back(READY, b"", None, 9)) == [b"d", b"c", b"ba", b"b", b"a"]
    assert keys(back(READY, b"b", b"d", 9)) == [b"c", b"ba", b"b"]
    assert keys(back(READY, b"b", b"d\0", 2)) == [b"d", b"c"]
    assert keys(back(READY, b"", b"a", 9)) == []
    assert keys(back(READY, b"e", None, 9)) == []
    assert keys(back(READY, b"c", b"b", 9)) == []
    assert keys(back(READY, b"", None, 0)) == []
    assert store.txn.scan(READY, b"ba", b"bb", 9) == [(b"ba", b"value of ba")]
    assert keys(scan(TASKS, b"", None, 9)) == keys(back(TASKS, b"", None, 9)) == []


def test_first_is_the_lowest_of_a_range(store: Store) -> None:
    fill(store, READY, b"b", b"d")
    assert store.txn.first(READY, b"", b"z") == (b"b", b"value of b")
    assert store.txn.first(READY, b"b", b"b") is None
    assert store.txn.first(READY, b"c", b"z") == (b"d", b"value of d")
    assert store.txn.first(READY, b"b\0", b"d") is None
    assert store.txn.first(READY, b"e", b"z") is None


def test_table_may_change_while_iterating_scan_result(store: Store) -> None:
    fill(store, READY, *(b"%03d" % n for n in range(300)))
    walked = []
    while rows := store.txn.scan(READY, b"", None, 7):
        for key, _ in rows:
            assert store.txn.delete(READY, key)
            store.txn.put(TASKS, key, b"moved")
            walked.append(key)
    assert walked == [b"%03d" % n for n in range(300)]
    assert store.txn.count(TASKS) == 300


def test_put_many_and_get_many(store: Store) -> None:
    store.txn.put(TASKS, b"b", b"old")
    store.txn.put_many(TASKS, ((key, b"new") for key in (b"c", b"a", b"b")))
    assert store.txn.get_many(TASKS, iter([b"b", b"x", b"c", b"b"])) == {b"b": b"new", b"c": b"new"}
    assert store.txn.get_many(TASKS, []) == {}
    store.txn.put_many(TASKS, [])
    assert store.txn.count(TASKS) == 3


def test_large_value_round_trips(store: Store) -> None:
    payload = bytes(range(256)) * 4 * 1024 * 10
    store.txn.put(Table.SPECS, b"big", payload)
    store.checkpoint(1)
    assert store.txn.get(Table.SPECS, b"big") == payload
    assert store.txn.scan(Table.SPECS, b"", None, 1) == [(b"big", payload)]


def test_key_length_is_limited(store: Store) -> None:
    longest = b"k" * KEY_BYTES_MAX
    store.txn.put(TASKS, longest, b"1")
    assert store.txn.get(TASKS, longest) == b"1"
    with pytest.raises(BadKey, match=r"TASKS\b.*\b512 bytes"):
        store.txn.put(TASKS, longest + b"k", b"1")
    for call in (
        lambda: store.txn.put(TASKS, b"", b"1"),
        lambda: store.txn.get(TASKS, b""),
        lambda: store.txn.delete(TASKS, b""),
        lambda: store.txn.put_many(TASKS, [(b"", b"1")]),
    ):
        with pytest.raises(BadKey):
            call()
    assert store.txn.get(TASKS, longest + b"k") is None
    assert not store.txn.delete(TASKS, longest + b"k")
    assert store.txn.count(TASKS) == 1


def test_rollback_restores_checkpoint(store: Store) -> None:
    txn = store.txn
    fill(store, TASKS, b"kept", b"changed", b"deleted")
    store.checkpoint(7)
    txn.put(TASKS, b"changed", b"new")
    txn.put(TASKS, b"added", b"new")
    assert txn.delete(TASKS, b"deleted")
    assert txn.scan(TASKS, b"", None, 9)
    store.rollback()
    assert store.txn is txn
    assert keys(txn.scan(TASKS, b"", None, 9)) == [b"changed", b"deleted", b"kept"]
    assert txn.get(TASKS, b"changed") == b"value of changed"
    assert store.checkpointed_index == 7
    store.rollback()
    assert txn.count(TASKS) == 3


def test_rollback_of_a_new_store_leaves_nothing(store: Store) -> None:
    fill(store, TASKS, b"a")
    store.rollback()
    assert store.txn.count(TASKS) == 0
    assert store.checkpointed_index == 0


def test_the_applied_index_is_in_the_checkpoint(store: Store) -> None:
    fill(store, TASKS, b"a")
    store.checkpoint(3)
    assert unpack_index(store.txn.get(META, APPLIED_INDEX)) == store.checkpointed_index == 3
    store.checkpoint(9)  # entries that changed nothing still move it
    assert store.checkpointed_index == 9
    with pytest.raises(AssertionError, match="from 9 to 8"):
        store.checkpoint(8)


def test_a_checkpoint_without_changes_writes_nothing(store: Store) -> None:
    before = store.statistics().checkpoints
    fill(store, TASKS, b"a")
    store.checkpoint(3)
    done = store.statistics().checkpoints
    store.checkpoint(3)
    assert store.statistics().checkpoints == done == before + 1


def test_dirty_bytes_rise_with_changes_and_fall_at_checkpoints(store: Store) -> None:
    assert store.dirty_bytes == 0
    store.txn.put(TASKS, b"a", bytes(1000))
    assert 1000 <= store.dirty_bytes < 2000
    store.txn.put_many(TASKS, [(b"b", bytes(1000))])
    assert 2000 <= store.dirty_bytes < 3000
    store.checkpoint(1)
    assert store.dirty_bytes == 0
    assert store.txn.delete(TASKS, b"a")
    assert store.dirty_bytes > 0
    store.rollback()
    assert store.dirty_bytes == 0


def test_grow_keeps_rows_and_aborts_copies(store: Store) -> None:
    fill(store, TASKS, b"a")
    store.checkpoint(1)
    copy = store.copy()
    store.grow()
    with pytest.raises(CopyAborted):
        copy.read()
    assert store.statistics().readers_ended == 1
    assert store.txn.get(TASKS, b"a") == b"value of a"
    fill(store, TASKS, b"b")
    with pytest.raises(AssertionError, match="rollback"):
        store.grow()
    store.checkpoint(2)
    assert store.txn.count(TASKS) == 2


def test_statistics_count_rows(store: Store) -> None:
    fill(store, TASKS, b"a", b"b")
    fill(store, READY, b"a")
    store.checkpoint(5)
    statistics = store.statistics()
    assert statistics.rows["tasks"] == 2
    assert statistics.rows["ready"] == 1
    assert set(statistics.rows) == {table.name.lower() for table in Table}
    assert statistics.used_bytes >= statistics.table_bytes["tasks"] > statistics.table_bytes["results"] == 0
    assert statistics.checkpointed_index == 5


def test_close_is_idempotent(store: Store) -> None:
    store.close()
    store.close()


def test_closed_store_rejects_operations(store: Store) -> None:
    store.checkpoint(1)
    store.close()
    calls = (lambda: store.checkpoint(2), store.rollback, store.grow, store.statistics, lambda: store.copy())
    for call in calls:
        with pytest.raises(StorageFailed, match="closed"):
            call()
    assert store.checkpointed_index == 1


def test_digest_covers_replicated_state_only(new_store: StoreFactory) -> None:
    digests = set()
    for changes in ([], [(TASKS, b"a", b"b")], [(READY, b"a", b"b")], [(TASKS, b"ab", b"")], [(TASKS, b"a", b"c")]):
        store = new_store()
        for change in changes:
            store.txn.put(*change)
        digest = state_digest(store.txn)
        store.checkpoint(77)
        assert state_digest(store.txn) == digest
        digests.add(digest)
    assert len(digests) == 5


# ---- random operations, compared with a dict ----

KEYS = st.binary(min_size=1, max_size=3) | st.sampled_from([b"a", b"b", b"ab", b"\xff", b"k" * KEY_BYTES_MAX])
BOUNDS = st.just(b"") | KEYS
TABLES = st.sampled_from([TASKS, READY])
STEPS = st.one_of(
    st.tuples(st.just("put"), TABLES, KEYS, st.binary(max_size=4) | st.just(b"x" * 5000)),
    st.tuples(st.just("put"), TABLES, KEYS, st.binary(max_size=4)),
    st.tuples(st.just("put_many"), TABLES, st.lists(st.tuples(KEYS, st.binary(max_size=2)), max_size=6)),
    st.tuples(st.just("delete"), TABLES, KEYS),
    st.tuples(st.just("delete"), TABLES, KEYS),
    st.tuples(st.just("delete_many"), TABLES, st.lists(KEYS, max_size=6) | st.lists(KEYS, max_size=6).map(sorted)),
    st.tuples(st.just("scan"), TABLES, BOUNDS, st.none() | BOUNDS, st.integers(0, 5)),
    st.tuples(st.just("first"), TABLES, BOUNDS, BOUNDS),
    st.tuples(st.just("get_many"), TABLES, st.lists(KEYS, max_size=5)),
    st.tuples(st.just("checkpoint")),
    st.tuples(st.just("rollback")),
)
Model = dict[Table, dict[bytes, bytes]]


def copied(model: Model) -> Model:
    return {table: dict(rows) for table, rows in model.items()}


def compare_with_model(store: Store, steps: list[tuple[object, ...]]) -> None:
    model: Model = {TASKS: {}, READY: {}}
    saved = copied(model)
    index = 0
    for step in steps:
        match step:
            case ("put", Table() as table, bytes() as key, bytes() as value):
                store.txn.put(table, key, value)
                model[table][key] = value
            case ("put_many", Table() as table, list() as pairs):
                store.txn.put_many(table, pairs)
                model[table].update(pairs)
            case ("delete", Table() as table, bytes() as key):
                assert store.txn.delete(table, key) == (model[table].pop(key, None) is not None)
            case ("delete_many", Table() as table, list() as deleted):
                count_before = len(model[table])
                model[table] = {key: value for key, value in model[table].items() if key not in deleted}
                assert store.txn.delete_many(table, deleted) == count_before - len(model[table])
            case ("scan", Table() as table, bytes() as start, stop, int() as limit):
                assert stop is None or isinstance(stop, bytes)
                rows = [(k, v) for k, v in sorted(model[table].items()) if start <= k and (stop is None or k < stop)]
                assert store.txn.scan(table, start, stop, limit) == rows[:limit]
                assert store.txn.scan_back(table, start, stop, limit) == rows[::-1][:limit]
            case ("first", Table() as table, bytes() as start, bytes() as stop):
                rows = [(k, v) for k, v in sorted(model[table].items()) if start <= k < stop]
                assert store.txn.first(table, start, stop) == (rows[0] if rows else None)
            case ("get_many", Table() as table, list() as requested):
                assert store.txn.get_many(table, requested) == {
                    k: model[table][k] for k in requested if k in model[table]
                }
            case ("checkpoint",):
                index += 1
                store.checkpoint(index)
                saved = copied(model)
            case ("rollback",):
                store.rollback()
                model = copied(saved)
        for table, rows_now in model.items():
            assert store.txn.count(table) == len(rows_now)
    for table, rows_now in model.items():
        assert store.txn.scan(table, b"", None, 1000) == sorted(rows_now.items())
        assert all(store.txn.get(table, key) == value for key, value in rows_now.items())


@settings(max_examples=2000 if LONG else 150, deadline=None)
@given(steps=st.lists(STEPS, max_size=40))
def test_memory_store_matches_sorted_dict(steps: list[tuple[object, ...]]) -> None:
    compare_with_model(MemoryStore(), steps)


@settings(max_examples=400 if LONG else 40, deadline=None)
@given(steps=st.lists(STEPS, max_size=40), has_buffer=st.booleans())
def test_lmdb_store_matches_sorted_dict(steps: list[tuple[object, ...]], has_buffer: bool) -> None:
    with TemporaryDirectory() as root:
        store = LmdbStore.open(RealDisk(root), "store", VirtualClock(), maps_free_space=has_buffer)
        try:
            compare_with_model(store, steps)
        finally:
            store.close()


# ---- snapshot transfer ----


def read_snapshot(store: Store) -> list[bytes]:
    copy = store.copy()
    try:
        return list(iter(copy.read, b""))
    finally:
        copy.close()


def install_snapshot(store: Store, pieces: list[bytes], index: int) -> None:
    intake = store.intake()
    for piece in pieces:
        intake.write(piece)
    intake.finish(index)
    store.adopt(intake)()


def test_copy_contains_checkpoint_despite_later_writes(new_store: StoreFactory) -> None:
    store, other = new_store(), new_store()
    for number in range(300):
        store.txn.put(TASKS, b"%04d" % number, bytes(1000))
    store.checkpoint(7)
    digest = state_digest(store.txn)
    copy = store.copy()
    store.txn.put(TASKS, b"later", b"1")
    store.checkpoint(8)
    store.txn.put(TASKS, b"open", b"1")
    pieces = list(iter(copy.read, b""))
    assert copy.applied_index == 7
    copy.close()
    other.txn.put(READY, b"gone", b"1")
    other.checkpoint(3)
    install_snapshot(other, pieces, 7)
    assert (state_digest(other.txn), other.checkpointed_index) == (digest, 7)
    assert store.checkpointed_index == 8


def test_adopted_state_is_durable_and_writable(new_store: StoreFactory) -> None:
    store, other = new_store(), new_store()
    fill(store, TASKS, b"a", b"b")
    store.checkpoint(5)
    txn = other.txn
    fill(other, TASKS, b"x")
    copy = other.copy()
    install_snapshot(other, read_snapshot(store), 5)
    with pytest.raises(CopyAborted):
        copy.read()
    assert other.txn is txn
    fill(other, TASKS, b"lost")
    other.rollback()
    assert [key for key, _ in txn.scan(TASKS, b"", None, 9)] == [b"a", b"b"]
    fill(other, TASKS, b"c")
    other.checkpoint(6)
    assert state_digest(other.txn) != state_digest(store.txn)
    fill(store, TASKS, b"c")
    store.checkpoint(6)
    assert state_digest(other.txn) == state_digest(store.txn)
    install_snapshot(store, read_snapshot(other), 6)
    assert state_digest(other.txn) == state_digest(store.txn)


def test_copy_yields_the_same_bytes_on_every_pass(new_store: StoreFactory) -> None:
    store = new_store()
    for number in range(3000):
        store.txn.put(TASKS, b"%04d" % number, bytes([number % 251]) * (number * 7 % 6000))
    store.checkpoint(1)
    copy, clone = store.copy(), store.copy()
    first = b"".join(iter(copy.read, b""))
    for index in (2, 3, 4):
        for number in range(0, 3000, index):
            store.txn.put(TASKS, b"%04d" % number, b"changed %d" % index)
        store.checkpoint(index)
        copy.rewind()
        copy.read()
    copy.rewind()
    assert b"".join(iter(copy.read, b"")) == first
    assert b"".join(iter(clone.read, b"")) == first


def test_intake_rejects_wrong_index_and_corrupt_data(new_store: StoreFactory) -> None:
    store, other = new_store(), new_store()
    for number in range(300):
        store.txn.put(TASKS, b"%04d" % number, bytes(1000))
    store.checkpoint(5)
    pieces = read_snapshot(store)
    data = b"".join(pieces)
    fill(other, TASKS, b"kept")
    other.checkpoint(2)
    for bad, index in ((data, 6), (data[: len(data) // 2], 5), (b"", 5), (b"GET / HTTP/1.1\r\n" * 999, 5)):
        intake = other.intake()
        intake.write(bad)
        with pytest.raises(DataDamaged):
            intake.finish(index)
        intake.drop()
        intake.drop()
    assert other.txn.scan(TASKS, b"", None, 9) == [(b"kept", b"value of kept")]
    install_snapshot(other, pieces, 5)
    assert other.checkpointed_index == 5


def test_copy_has_no_time_limit(new_store: StoreFactory, clock: VirtualClock) -> None:
    store = new_store()
    for number in range(3000):
        store.txn.put(TASKS, b"%04d" % number, bytes(1000))
    store.checkpoint(1)
    copy, closed = store.copy(), store.copy()
    assert copy.read() != b""
    assert store.statistics().readers == 2
    closed.close()
    closed.close()
    clock.advance_ms(7 * 86_400_000)
    store.checkpoint(2)
    with pytest.raises(CopyAborted):
        closed.read()
    assert copy.read() != b""
    assert (store.statistics().readers, store.statistics().readers_ended) == (1, 0)
    store.grow()
    with pytest.raises(CopyAborted):
        copy.read()


def test_number_of_copies_is_limited(new_store: StoreFactory) -> None:
    store = new_store()
    copies = [store.copy() for _ in range(READERS_MAX)]
    with pytest.raises(Backpressure):
        store.copy()
    for copy in copies:
        copy.close()
    store.copy().close()
