"""Tests for creating snapshots on the leader."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.broker.snapshot_rig import SnapshotRig
from tq import limits
from tq.broker.replica import snapshot_create
from tq.broker.replica.snapshot_create import SnapshotCreator
from tq.errors import DataDamaged
from tq.raft.snapshots import DIRECTORY, compute_digest
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore
from tq.store.store import READERS_MAX, CopyFailed

FREE_BYTES_MIN = 1_000


class MakingRig(SnapshotRig):
    def __init__(self) -> None:
        super().__init__()
        self.free_bytes_min = FREE_BYTES_MIN
        self.fill(9)
        self.making = self.new()

    def new(self) -> SnapshotCreator:
        return SnapshotCreator(self.context)

    def make(self) -> Any:
        """Create a snapshot and return it."""
        self.node.wants_snapshot = True
        self.making.tick()
        self.making.tick()
        return self.node.offers[-1]

    def turns(self, count: int = 1) -> None:
        for _ in range(count):
            self.making.before_turn()


@pytest.fixture
def rig() -> MakingRig:
    return MakingRig()


def test_no_snapshot_is_created_unless_needed(rig):
    rig.making.tick()
    assert (rig.background.job, rig.files(), rig.making.hold_index) == (None, [], None)


def test_snapshot_is_the_last_checkpoint(rig):
    digest = state_digest(rig.store.txn)
    rig.node.wants_snapshot = True
    rig.background.is_held = True
    rig.making.tick()
    rig.fill(12)  # The store keeps changing.
    rig.background.is_held = False
    rig.making.tick()
    source = rig.node.offers[-1]
    assert (source.id.index, source.id.term) == (9, 5)
    file = rig.disk.open(f"{DIRECTORY}/{rig.files()[0]}")
    assert (file.size(), compute_digest(file, file.size())) == (source.id.size, source.id.digest)
    other = MemoryStore()
    intake = other.intake()
    intake.write(source.read(0, source.id.size))
    intake.finish(9)
    other.adopt(intake)
    assert state_digest(other.txn) == digest
    assert rig.wakes == 1
    assert rig.store.statistics().readers == 0


def test_log_is_retained_during_creation_and_until_sent(rig):
    rig.node.wants_snapshot = True
    rig.background.is_held = True
    rig.making.tick()
    rig.clock.advance_ms(60_000)
    rig.making.tick()
    assert rig.making.hold_index == 9
    rig.background.is_held = False
    rig.making.tick()
    assert rig.making.hold_index == 9
    rig.clock.advance_ms(limits.SNAPSHOT_OFFER_HOLD_MS)
    assert rig.making.hold_index is None


def test_snapshot_is_kept_while_read_and_then_removed(rig):
    source = rig.make()
    for _ in range(5):
        rig.clock.advance_ms(limits.SNAPSHOT_KEEP_MS - 1)
        source.read(0, 10)
        rig.making.tick()
    assert rig.node.offers == [source]
    rig.clock.advance_ms(limits.SNAPSHOT_KEEP_MS)
    rig.making.tick()
    assert rig.node.offers == [source, None]
    rig.turns()
    rig.making.tick()
    assert len(rig.files()) == 1, "the Raft node may read it until the turn ends"
    source.read(0, 10)
    rig.turns()
    rig.making.tick()
    assert rig.files() == []
    assert rig.wakes > 1, "an idle node must be woken for this"
    rig.making.tick()
    assert rig.background.job is None


def test_outdated_snapshot_is_removed_before_the_next(rig):
    first = rig.make()
    rig.fill(20)
    rig.node.base_index = 15
    rig.node.wants_snapshot = True
    rig.making.tick()
    assert rig.node.offers == [first, None]
    rig.node.wants_snapshot = True
    rig.turns(2)
    rig.making.tick()
    assert rig.files() == []
    second = rig.make()
    assert second.id.index == 20
    assert len(rig.files()) == 1


def test_no_snapshot_of_a_state_behind_the_log(rig):
    rig.node.base_index = 10
    rig.node.wants_snapshot = True
    rig.making.tick()
    assert rig.background.job is None


def test_no_snapshot_that_would_fill_the_disk(rig):
    rig.disk.fill_after(rig.store.statistics().used_bytes + FREE_BYTES_MIN - 1)
    rig.node.wants_snapshot = True
    rig.making.tick()
    assert (rig.background.job, rig.files(), rig.making.failed_count) == (None, [], 1)
    rig.making.tick()
    assert rig.making.failed_count == 1, "it is not retried in a tight loop"
    rig.disk.fill_after(1 << 30)
    rig.clock.advance_ms(limits.SNAPSHOT_RETRY_MS)
    assert rig.make().id.index == 9


def test_snapshot_is_abandoned_when_the_disk_fills(rig, monkeypatch):
    monkeypatch.setattr(snapshot_create, "DISK_CHECK_INTERVAL_BYTES", 1)
    rig.node.wants_snapshot = True
    rig.making.tick()
    rig.disk.fill_after(FREE_BYTES_MIN + 10)
    rig.making.tick()
    assert (rig.files(), rig.making.failed_count, rig.node.offers) == ([], 1, [])
    assert "disk space" in rig.log.lines[-1]
    assert rig.store.statistics().readers == 0


def test_write_failure_abandons_only_the_snapshot(rig):
    rig.node.wants_snapshot = True
    rig.making.tick()
    rig.disk.fill_after(FREE_BYTES_MIN)  # The disk passes the check, and then fills during a write.
    rig.making.tick()
    assert (rig.files(), rig.making.failed_count) == ([], 1)


def test_store_growth_aborts_the_snapshot(rig):
    rig.node.wants_snapshot = True
    rig.making.tick()
    rig.store.grow()
    rig.making.tick()
    assert (rig.files(), rig.making.failed_count) == ([], 1)
    rig.clock.advance_ms(limits.SNAPSHOT_RETRY_MS)
    assert rig.make().id.index == 9


def test_slow_snapshot_is_aborted(rig):
    rig.node.wants_snapshot = True
    rig.background.is_held = True
    rig.making.tick()
    rig.clock.advance_ms(limits.SNAPSHOT_CREATE_MS_MAX)
    rig.fill(10)  # The next checkpoint checks its readers.
    rig.background.is_held = False
    rig.making.tick()
    assert rig.making.failed_count == 1


def test_lost_leadership_aborts_the_snapshot(rig):
    rig.node.wants_snapshot = True
    rig.making.tick()
    rig.node.leader_term = 0
    rig.making.tick()
    assert (rig.files(), rig.making.failed_count, rig.node.offers) == ([], 1, [])


def test_copy_failure_does_not_affect_the_store(rig, monkeypatch):
    class Copy:
        applied_index = 9
        error: Exception = CopyFailed("pages are lost")

        def read(self) -> bytes:
            raise self.error

        def close(self) -> None:
            pass

    monkeypatch.setattr(rig.store, "copy", lambda limit_ms: Copy())
    rig.node.wants_snapshot = True
    rig.making.tick()
    rig.making.tick()
    assert (rig.making.failed_count, rig.files()) == (1, [])
    assert "pages are lost" in rig.log.lines[-1]
    Copy.error = DataDamaged("the store is damaged")
    rig.clock.advance_ms(limits.SNAPSHOT_RETRY_MS)
    rig.making.tick()
    with pytest.raises(DataDamaged):
        rig.making.tick()


def test_creation_waits_if_the_store_has_too_many_readers(rig):
    copies = [rig.store.copy(1 << 30) for _ in range(READERS_MAX)]
    rig.node.wants_snapshot = True
    rig.making.tick()
    assert rig.making.failed_count == 1
    copies[0].close()
    rig.clock.advance_ms(limits.SNAPSHOT_RETRY_MS)
    assert rig.make().id.index == 9


def test_startup_removes_leftover_copies(rig):
    rig.make()
    rig.disk.open(f"{DIRECTORY}/1-1-1-aa.part", create=True).close()
    rig.disk.crash()
    rig.node.offers.clear()
    making = rig.new()
    assert rig.files() == ["1-1-1-aa.part"]
    assert making.offered is None


def test_shutdown_aborts_the_snapshot(rig):
    rig.node.wants_snapshot = True
    rig.making.tick()
    rig.making.close()
    assert rig.background.closed
    assert rig.store.statistics().readers == 0
    rig.making.close()
