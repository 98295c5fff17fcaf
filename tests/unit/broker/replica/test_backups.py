"""Tests for creating a backup and reading it in chunks."""

from hashlib import blake2b
from typing import Any

import pytest

from tests.unit.broker.rig import BrokerRig, Peer, task, task_id
from tests.unit.broker.snapshot_rig import HeldRunner
from tq import config, limits
from tq.errors import Backpressure, BrokerUnavailable, NotFound
from tq.protocol import messages as m
from tq.statemachine.views import queries
from tq.store.memory import MemoryStore


def read(rig: BrokerRig, peer: Peer, **more: Any) -> tuple[bytes, m.BackupReply]:
    """Create a backup and read all of it."""
    reply = peer.call(m.Backup, **more)
    assert reply.size is None
    data = b""
    while reply.size is None or len(data) < reply.size:
        rid = peer.ask(m.Backup, reply.backup, len(data))
        for _ in range(20):
            if not peer.has_reply(rid):
                rig.advance_ms(50)
        reply = peer.reply(rid)
        data += reply.data
    assert blake2b(data, digest_size=32).digest() == reply.digest
    return data, reply


def test_backup_contains_everything_applied_before(monkeypatch):
    monkeypatch.setattr(limits, "SNAPSHOT_PART_BYTES", 100)
    rig = BrokerRig()
    peer = rig.connect()
    peer.submit(task(1), task(2))
    applied = rig.broker.applied_index
    assert applied > rig.store.checkpointed_index
    data, reply = read(rig, peer)
    assert reply.index >= applied
    other = MemoryStore()
    intake = other.intake()
    intake.write(data)
    intake.finish(reply.index)
    other.adopt(intake)()
    assert queries.get_task(other.txn, task_id(2), 0)["state"] == "pending"


def test_members_are_included_only_on_request():
    """Clients of 0.2.0 reject a reply with more fields."""
    rig = BrokerRig()
    peer = rig.connect()
    assert read(rig, peer)[1].members is None
    assert read(rig, peer, members=True)[1].members == []


def test_backup_waits_for_min_index():
    rig = BrokerRig()
    peer = rig.connect()
    first = peer.call(m.Backup, min_index=rig.broker.applied_index + 1)
    rid = peer.ask(m.Backup, first.backup)
    rig.advance_ms(limits.BACKUP_REPLY_MS - 100)
    assert not peer.has_reply(rid)
    rig.advance_ms(200)
    assert peer.reply(rid).size is None, "the reader must poll again"
    peer.submit(task(1))
    rid = peer.ask(m.Backup, first.backup)
    rig.advance_ms(500)
    assert peer.reply(rid).size is not None


def test_store_is_released_after_its_reader_disappears():
    rig = BrokerRig()
    peer, other = rig.connect(), rig.connect()
    _, reply = read(rig, peer)
    assert rig.store.statistics().readers == 1
    peer.connection.close()
    rig.advance_ms(limits.BACKUP_ORPHAN_KEEP_MS - 1_000)
    assert other.call(m.Backup, reply.backup, 0).data, "a reconnected reader continues"
    other.connection.close()
    rig.advance_ms(limits.BACKUP_ORPHAN_KEEP_MS + 1_000)
    assert rig.store.statistics().readers == 0
    assert not rig.broker.replica.backups.is_busy
    with pytest.raises(NotFound, match="new backup"):
        rig.connect().call(m.Backup, reply.backup, 0)


def test_number_of_backups_is_limited():
    rig = BrokerRig()
    peer = rig.connect()
    for _ in range(limits.BACKUPS_MAX):
        peer.call(m.Backup)
    with pytest.raises(Backpressure, match="use another node"):
        peer.call(m.Backup)
    peer.connection.close()
    assert read(rig, rig.connect())[0], "interrupted backups do not count"


def test_checkpoints_are_rare_during_a_backup():
    """Each one enlarges the store's file."""
    rig = BrokerRig()
    peer = rig.connect()
    read(rig, peer)
    before = rig.store.statistics().checkpoints
    for number in range(50):
        peer.submit(task(number + 1))
        rig.advance_ms(100)
    assert rig.store.statistics().checkpoints - before == 2


def test_nearly_full_disk_does_not_prevent_a_backup():
    rig = BrokerRig(settings=config.Config())
    rig.disk.free_bytes = lambda: 1_000  # type: ignore[method-assign]
    assert read(rig, rig.connect())[0]


def test_slow_download_has_no_time_limit(monkeypatch):
    monkeypatch.setattr(limits, "SNAPSHOT_PART_BYTES", 10)
    rig = BrokerRig()
    peer = rig.connect()
    backup = peer.call(m.Backup).backup
    rig.advance_ms(500)
    peer.ask(m.Backup, backup)
    rig.advance_ms(500)
    for offset in range(10, 100, 10):
        rig.clock.advance_ms(limits.BACKUP_KEEP_MS // 2)
        rig.broker.replica.backups.tick()
        assert len(peer.call(m.Backup, backup, offset).data) == 10


def test_progress_is_reported_only_on_request():
    """Clients before 0.5.0 reject a reply with more fields."""
    rig = BrokerRig()
    peer = rig.connect()
    runner = HeldRunner()
    runner.is_held = True
    object.__setattr__(rig.broker._context, "new_background", lambda: runner)
    backup = peer.call(m.Backup).backup
    for progress in (False, True):
        rid = peer.ask(m.Backup, backup, progress=progress)
        rig.advance_ms(limits.BACKUP_REPLY_MS + 100)
        assert peer.reply(rid).prepared == ([0, rig.store.statistics().used_bytes] if progress else None)


def test_failure_between_requests_is_reported_with_its_reason():
    rig = BrokerRig()
    peer = rig.connect()
    backup = peer.call(m.Backup).backup
    rig.advance_ms(500)
    rig.store.grow()
    peer.ask(m.Backup, backup)
    rig.settle()
    peer.connection.close()
    rig.advance_ms(500)
    with pytest.raises(BrokerUnavailable, match="memory map"):
        rig.connect().call(m.Backup, backup)
    assert not rig.broker.replica.backups.is_busy


def test_finished_backup_frees_its_slot():
    rig = BrokerRig()
    peer = rig.connect()
    for _ in range(limits.BACKUPS_MAX + 1):
        data, reply = read(rig, peer)
        assert peer.call(m.Backup, reply.backup, len(data)).data == b""
        rig.advance_ms(100)
    assert rig.store.statistics().readers == 0


def test_reconnected_reader_survives_the_late_close_of_its_old_connection():
    rig = BrokerRig()
    old, new = rig.connect(), rig.connect()
    backup = old.call(m.Backup, min_index=rig.broker.applied_index + 1).backup
    first = old.ask(m.Backup, backup)
    rid = new.ask(m.Backup, backup)
    assert old.reply(first).size is None
    old.connection.close()
    new.submit(task(1))
    rig.advance_ms(500)
    assert new.reply(rid).size is not None


def test_unreachable_min_index_fails():
    rig = BrokerRig()
    peer = rig.connect()
    rid = peer.ask(m.Backup, peer.call(m.Backup, min_index=1_000).backup)
    while isinstance(reply := peer.answers.get(rid), m.BackupReply | None):
        if reply is not None:
            rid = peer.ask(m.Backup, reply.backup)
        rig.advance_ms(limits.BACKUP_REPLY_MS)
    assert isinstance(peer.error(rid), BrokerUnavailable)
    assert not rig.broker.replica.backups.is_busy
