"""Tests for the preallocated disk reserve."""

import errno
import os
from pathlib import Path

import pytest

from tests.unit.broker.leader.disk_use import Use
from tq.broker.leader.disk_watch import TIGHT_BYTES, DiskReserve, DiskWatch
from tq.limits import MIB
from tq.sim.clock import VirtualClock
from tq.system import LOCK_NAME, RealDisk

MARK = 4 * MIB


@pytest.fixture
def disk(tmp_path: Path) -> RealDisk:
    disk = RealDisk(str(tmp_path / "data"))
    disk.lock()
    return disk


def taken(disk: RealDisk) -> int:
    return os.stat(disk.real_path(LOCK_NAME)).st_blocks * 512


def test_reserve_is_held_until_the_disk_is_full(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    free = 2 * MARK + TIGHT_BYTES
    monkeypatch.setattr(disk, "free_bytes", lambda: free)
    clock = VirtualClock()
    watch = DiskWatch(disk, clock, MARK, Use())
    assert taken(disk) == 0
    watch.set_reserve(DiskReserve(disk))
    assert taken(disk) == MARK // 2

    def measure(free_: int) -> int:
        nonlocal free
        free = free_
        clock.advance_ms(1_000)
        watch.run_once()
        return taken(disk)

    assert measure(MARK // 2) == MARK // 2
    assert measure(MARK // 2 - 1) == 0
    assert measure(2 * MARK + TIGHT_BYTES - 1) == 0, "not until there is enough free space"
    assert measure(2 * MARK + TIGHT_BYTES) == MARK // 2
    disk.unlock()
    disk.lock()
    free = 0
    DiskWatch(disk, clock, MARK, Use()).set_reserve(DiskReserve(disk))
    assert taken(disk) == 0, "an earlier process's reserve is released at startup"


def test_no_reserve_without_a_watermark(disk: RealDisk) -> None:
    DiskWatch(disk, VirtualClock(), 0, Use()).set_reserve(DiskReserve(disk))
    assert taken(disk) == 0


def test_unsupported_preallocation_is_tried_once(disk: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    requests = []

    def refuse(*_args: object) -> None:
        requests.append(1)
        raise OSError(errno.EOPNOTSUPP, "not supported")

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    disk_reserve = DiskReserve(disk)
    for _ in range(3):
        disk_reserve.adjust(1 << 40, MIB, is_tight=False)
    assert (len(requests), taken(disk)) == (1, 0)
