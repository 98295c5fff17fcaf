"""Tests for the disk reserve of an embedded queue."""

import errno
import os
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.unit.broker.leader.disk_use import Use
from tq import config
from tq.broker import doctor
from tq.broker.leader.disk_watch import CHECK_INTERVAL_MS, DiskReserve, DiskWatch
from tq.broker.leader.scaled_disk_watch import WATERMARK_VARIABLE, ScaledDiskWatch, compute_needs
from tq.errors import DiskFull
from tq.limits import MIB
from tq.sim.clock import VirtualClock
from tq.statemachine import commands as c
from tq.statemachine.decode import to_array
from tq.statemachine.durable import step_log
from tq.store.lmdb_store import LmdbStore
from tq.store.tables import Table
from tq.system import LOCK_NAME, RealDisk
from tq.util.queue_directory import RECORD, USERS_LOCK, BrokerRecord


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A real store and reserve. ``space`` is the sum of the reserve and the free space."""
    disk, clock = RealDisk(str(tmp_path)), VirtualClock()
    disk.lock()
    with closing(LmdbStore.open(disk, "store", clock)) as store:
        node = SimpleNamespace(disk=disk, clock=clock, store=store, space=32 * MIB)
        monkeypatch.setattr(RealDisk, "free_bytes", lambda _disk: max(0, node.space - disk.reserved_bytes))
        node.watch = ScaledDiskWatch(node, Use())
        node.watch.set_reserve(DiskReserve(disk))
        yield node
    disk.unlock()


def accepts(node, command, size):
    try:
        node.watch.guard(lambda *_args: None, [], [])(command, 1, size, None)
    except DiskFull:
        return False
    return True


def check(node):
    node.clock.advance_ms(CHECK_INTERVAL_MS)
    node.watch.run_once()


def test_reserve_grows_before_data_is_accepted(node):
    assert 2 * MIB < node.disk.reserved_bytes < 3 * MIB
    assert accepts(node, c.Submit([b""]), 5 * MIB)
    assert node.disk.reserved_bytes > 17 * MIB
    assert not accepts(node, c.Submit([b""]), 5 * MIB), "the first submission is not written yet"


@pytest.mark.parametrize(
    ("command", "fits_reserve", "fits_floor"),
    [
        (c.Submit([b""]), False, False),
        (c.SubmitGroups([b""], []), False, False),
        (c.Report(b"", [], 0), True, False),
        (c.KeyValuesUpdate([[c.KeyValueAction.SET, "key", b"", 1]]), True, False),
        (c.KeyValuesUpdate([[c.KeyValueAction.REMOVE, "key", None, 1]]), True, True),
        (c.Purge(b"", []), True, True),
        (c.RunAgain(bytes(16), bytes(16), []), True, False),
        (c.CronsDeclare(b"", []), True, False),
        (c.CronRun(b"", "name"), True, False),
        (c.Audited("", "", to_array(c.CronRun(b"", "name"))), True, False),
        (c.Audited("", "", to_array(c.CronSet(b"", "name", {}, ""))), True, False),
        (c.Audited("", "", to_array(c.CronRemove(b"", "name"))), True, True),
    ],
)
def test_small_commands_on_a_full_disk(node, command, fits_reserve, fits_floor):
    node.space = node.disk.reserved_bytes
    assert accepts(node, command, 100) == fits_reserve
    assert (node.disk.free_bytes() > 0) == fits_reserve, "only a write releases space"
    node.disk.reserve(2 * MIB)
    node.space = 2 * MIB
    assert accepts(node, command, 100) == fits_floor


@pytest.mark.parametrize(("rows", "copy_bytes"), [([], MIB), ([0], 4 * MIB)])
def test_reruns_are_charged_for_the_data_that_they_copy(node, rows, copy_bytes):
    task = bytes(16)
    node.store.txn.put(Table.SPECS, task, bytes(MIB))
    step_log.write_header(node.store.txn, task, step_log.Header(record_count=1, size_bytes=3 * MIB))
    node.store.checkpoint(5)
    accepted = sum(accepts(node, c.RunAgain(b"", task, rows), 32) for _ in range(40))
    assert 8 * MIB < accepted * copy_bytes < node.disk.reserved_bytes / 2


def test_other_programs_cannot_take_the_reserve(node):
    node.space = reserved = node.disk.reserved_bytes
    check(node)
    assert (node.watch.is_low, node.disk.free_bytes()) == (True, 0)
    with node.watch.lend_reserve():
        assert MIB // 2 < node.disk.free_bytes() < reserved // 2
    assert node.disk.free_bytes() <= MIB // 2


def test_earlier_reserve_stays_until_the_replay_is_committed(node):
    node.disk.reserve(8 * MIB)
    node.watch.set_reserve(DiskReserve(node.disk))
    with node.watch.lend_reserve():
        assert node.disk.reserved_bytes == 8 * MIB
    assert node.disk.reserved_bytes < 3 * MIB


def test_no_queue_needs_more_than_the_former_default():
    assert compute_needs(1 << 40, 1 << 40, {"tasks": 10**9, "ended": 0}).submit_bytes <= 128 * MIB


@pytest.mark.parametrize(("used_mib", "free_mib"), [(1, 1), (20, 20), (64, 64), (1_000, 64)])
def test_backlog_leaves_space_for_the_application(used_mib, free_mib):
    needs = compute_needs(used_mib * MIB, used_mib * MIB, {"tasks": 100, "ended": 0})
    assert needs.submit_bytes - needs.reserve_bytes >= free_mib * MIB


@pytest.mark.parametrize("is_sparse", [False, True])
def test_configured_watermark_restores_the_large_reserve(node, tmp_path, is_sparse):
    node.space = 1 << 40
    if is_sparse:
        os.truncate(tmp_path / LOCK_NAME, 16 * MIB)
    DiskWatch(node.disk, node.clock, 32 * MIB, Use()).set_reserve(DiskReserve(node.disk))
    assert (tmp_path / LOCK_NAME).stat().st_blocks * 512 >= 16 * MIB


def test_failed_growth_keeps_the_reserve_and_is_retried(node, monkeypatch):
    def fail(*_args):
        raise OSError(errno.ENOSPC, "full")

    reserve, before = DiskReserve(node.disk), node.disk.reserved_bytes
    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", fail)
        reserve.resize(8 * MIB)
    assert reserve.size == before
    reserve.resize(8 * MIB)
    assert reserve.size == 8 * MIB


@pytest.mark.parametrize(
    ("excess", "settings", "is_low"), [(0, {}, False), (-1, {}, True), (0, {WATERMARK_VARIABLE: str(128 * MIB)}, True)]
)
def test_doctor_uses_the_brokers_rule(node, tmp_path, excess, settings, is_low):
    (tmp_path / USERS_LOCK).touch()
    (tmp_path / RECORD).write_bytes(BrokerRecord(settings=settings).encode())
    node.store.txn.put_many(Table.TASKS, [(bytes([number]), bytes(50 * number)) for number in range(200)])
    node.store.checkpoint(5)
    check(node)
    node.space = node.disk.reserved_bytes + node.watch.watermark_bytes + excess
    loaded = config.load(None, {}, {"node.data_dir": str(tmp_path)}).config
    findings = doctor.check_node(loaded, node.clock, is_deep=False)
    assert [finding.is_problem for finding in findings if finding.subject == "disk"] == [is_low]
