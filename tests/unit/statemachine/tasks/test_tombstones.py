"""Tests for the stored forms of tombstones, and for the transition from rows to blocks."""

import random

import pytest

from tests.simulation.statemachine import indexes
from tests.unit.statemachine.driver import Driver, id_of
from tq.model.enums import State, SubmitOutcome
from tq.model.task_spec import Spec, encode, parse
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.replay_only import COMPACT_TOMBSTONES_FORMAT, DURABLE_FORMAT
from tq.statemachine.settings import Settings
from tq.statemachine.tasks import record_blocks, retention, task, tombstones
from tq.store.tables import Table

WINDOW_MS = 10_000
SETTINGS = Settings(finished_keep_tasks=0, tombstone_keep_ms=WINDOW_MS)


def finish_and_purge(d: Driver, *numbers: int, **fields: object) -> None:
    assert d.submit(*numbers, **fields) == [0] * len(numbers)
    d.execute(c.Cancel([id_of(n) for n in numbers], 0))
    assert d.advance(Timer.RETENTION) == len(numbers)


@pytest.mark.parametrize("spread", [300, 1 << 127], ids=["nearly in order", "random"])
def test_blocks_hold_exactly_the_unexpired_tombstones_and_stay_full(spread: int) -> None:
    d, generator = Driver(SETTINGS), random.Random(spread)
    expected: dict[bytes, int] = {}
    for step in range(120):
        d.now_ms += generator.randrange(400)
        numbers = {step * 40 + generator.randrange(spread) for _ in range(generator.choice([1, 3, 150]))}
        numbers = {n for n in numbers if id_of(n) not in expected}
        finish_and_purge(d, *numbers)
        expected |= dict.fromkeys(map(id_of, numbers), d.now_ms + WINDOW_MS)
        while d.advance(Timer.TOMBSTONE, 70) == 70:
            pass
        expected = {id: until_ms for id, until_ms in expected.items() if until_ms > d.now_ms}
        assert indexes.read_tombstones(d.txn) == expected
        probes = [id_of(step * 40 + generator.randrange(spread)) for _ in range(8)]
        assert [tombstones.find(d.txn, id) is not None for id in probes] == [id in expected for id in probes]
        assert tombstones.contains_any(d.txn, probes) == any(id in expected for id in probes)
    assert all(tombstones.contains_any(d.txn, [id_of(1 << 127), id]) for id in expected)
    assert d.txn.count(Table.TOMBSTONES) * 4_096 / len(expected) <= 60
    d.now_ms += WINDOW_MS
    while d.advance(Timer.TOMBSTONE):
        pass
    assert d.txn.count(Table.TOMBSTONES) == d.txn.count(Table.TIMERS) == 0


def test_id_that_occurs_inside_another_record_has_no_tombstone() -> None:
    d = Driver(SETTINGS)
    finish_and_purge(d, (1 << 128) - 1)
    [(_key, block)] = indexes.read_table(d.txn, Table.TOMBSTONES)
    for offset in (0, record_blocks.TIME_BYTES + 8, len(block) - 16):
        assert tombstones.find(d.txn, block[offset : offset + 16]) is None


def test_rows_of_an_older_format_deduplicate_and_expire_alongside_blocks() -> None:
    d = Driver(SETTINGS, format_=None)
    finish_and_purge(d, 1, idempotency_key="old")
    d.now_ms += 1
    d.execute(c.FormatUpgrade())
    finish_and_purge(d, 2, idempotency_key="new")
    assert [tombstones.queues_of(d.txn, id_of(n)) for n in (1, 2)] == [None, ["default"]]
    for n, key in ((1, "old"), (2, "new")):
        d.now_ms = indexes.read_tombstones(d.txn)[id_of(n)] - 1
        assert d.advance(Timer.TOMBSTONE) == 0
        assert d.submit(9, idempotency_key=key) == [[SubmitOutcome.DUPLICATE, State.CANCELLED, id_of(n), None]]
        assert d.submit(9, idempotency_key=key, payload=b"other")[0][0] == SubmitOutcome.CONFLICT
        assert d.submit(n)[0][0] == SubmitOutcome.CONFLICT
        d.now_ms += 1
        assert d.advance(Timer.TOMBSTONE) == 1
        assert d.submit(n, idempotency_key=key, payload=b"other") == [0]


def test_queue_of_a_tombstone_is_known_after_its_name_was_reclaimed_and_used_again() -> None:
    d = Driver(SETTINGS)
    finish_and_purge(d, 1, queue="tenant")
    d.execute(c.SettingsSet(30_000, 3, 0, 0, 0, 5))  # Later tombstones expire sooner.
    finish_and_purge(d, 2, queue="other")
    while not d.execute(c.NamesForget(500)):
        pass
    assert d.machine.queue_number("tenant") is None
    d.submit(3, queue="secret")
    d.submit(4, queue="tenant")
    d.now_ms += WINDOW_MS - 1
    assert d.advance(Timer.RETIRED_QUEUE) == 0
    assert tombstones.queues_of(d.txn, id_of(1)) == ["tenant"]
    d.now_ms += 1
    assert d.advance(Timer.RETIRED_QUEUE) == 1
    assert d.txn.count(Table.KEYS) == 0


def decline_bulk_purge(ctx, ids, _excluded_flags):
    id = next(ids, None)
    return 0, id and task.unpack(id, ctx.txn.get(Table.TASKS, id))


@pytest.mark.parametrize("format_", [DURABLE_FORMAT, COMPACT_TOMBSTONES_FORMAT])
def test_bulk_purge_has_the_same_effect_as_individual_purges(format_: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def purge_all() -> tuple[bytes, list[object]]:
        d = Driver(Settings(finished_keep_tasks=0, dead_keep_ms=0), format_)
        d.open_session(queues=("default", "own"))
        d.execute(c.QueueSet(d.new_operation_id(), "own", "ana", [["finished_keep_ms", 5]]))
        d.make_dead(1, priority=250)
        d.submit(2, 3)
        d.submit(4, idempotency_key="k", tags=("a",))
        d.submit(5, unique=("u", 1), order_key="o")
        d.submit(6, queue="own")
        d.execute(c.Signal(d.new_operation_id(), id_of(2), "name", "text/plain", b"unread"))
        for id, fence in d.claim(9):
            d.complete(id, fence)
        d.now_ms += 5
        applied = d.apply(c.Advance(int(Timer.KEPT), 9, 0), c.Advance(int(Timer.RETENTION), 9, 0))
        assert applied.responses == [1, 5]
        return d.digest(), list(applied.events)

    in_bulk = purge_all()
    monkeypatch.setattr(retention, "_purge_in_bulk", decline_bulk_purge)
    assert purge_all() == in_bulk


def test_hashing_without_parsing_matches_the_content_hash() -> None:
    generator = random.Random(1)
    options = [{}, {"queue": "q"}, {"priority": 3}, {"timeout_ms": 5}, {"idempotency_key": "k"}, {"promise": True}]
    specs = [
        encode(
            Spec(generator.randbytes(16), type_, b"" if "promise" in fields else generator.randbytes(size), **fields)
        )
        for type_ in ("t", "u" * 23, "u" * 24, "v" * 128)
        for size in (0, 23, 24, 255, 256, 65_535, 65_536)
        for fields in options * 2
    ]
    specs.append(b"\x83\x50" + bytes(16) + b"\x78\x01t\x58\x01x")  # Both lengths are encoded with a needless byte.
    parsed = [parse(raw) for raw in specs]
    assert retention.hash_stored_specs(specs) == [
        (retention.content_hash(spec), spec.idempotency_key) for spec in parsed
    ]
