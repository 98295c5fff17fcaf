"""The statistics in a worker's heartbeats."""

import subprocess
import sys

import psutil
import pytest

from tests.unit.worker.rig import CoreRig, create_grant
from tq.protocol import messages as m
from tq.protocol.codec import decode, encode
from tq.worker.process_state.usage import UsageReporter


def test_usage_includes_child_processes() -> None:
    rig = CoreRig()
    rig.reply_with_grants(rig.open(), create_grant(1), create_grant(2))
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
    pids = [child.pid]
    try:
        usage = UsageReporter(rig.core, 4, lambda: pids, lambda: False, rig.clock)
        alone = UsageReporter(rig.core, 4, list, lambda: False, rig.clock)()
        both = usage()
        assert (both["slots"], both["running"], both["claimed"], both["processes"]) == (4, 2, 2, 2)
        assert both["stuck"] == 0
        rig.core.attempts.running[1].is_abandoned = True
        assert usage()["stuck"] == 1
        assert both["rss_bytes"] > 10_000_000
        assert both["rss_bytes"] > alone["rss_bytes"]
        message = m.Heartbeat(1, bytes(16), [], both)
        frame = encode(message)
        assert decode(frame[4], frame[5:]) == message
    finally:
        assert child.stdin is not None
        child.stdin.close()
        child.wait(60)
    assert usage()["processes"] == 1, "a child that has ended is not counted"
    pids.clear()
    assert usage()["processes"] == 1


def test_draining_is_reported_only_while_draining() -> None:
    rig = CoreRig()
    assert "draining" not in UsageReporter(rig.core, 4, list, lambda: False, rig.clock)()
    assert UsageReporter(rig.core, 4, list, lambda: True, rig.clock)()["draining"] == 1
    rig.core.drain()
    assert UsageReporter(rig.core, 4, list, lambda: False, rig.clock)()["draining"] == 1


def test_measurement_errors_are_tolerated(monkeypatch: pytest.MonkeyPatch) -> None:
    """An exception would stop the heartbeat thread, which renews the leases."""

    def fails(_process: object) -> None:
        raise OSError(24, "Too many open files")

    rig = CoreRig()
    usage = UsageReporter(rig.core, 4, list, lambda: True, rig.clock)
    monkeypatch.setattr(psutil.Process, "cpu_percent", fails)
    stats = usage()
    assert (stats["draining"], stats["slots"], stats["rss_bytes"]) == (1, 4, 0)


def test_recent_outcomes_cover_five_minutes() -> None:
    rig = CoreRig()
    usage = UsageReporter(rig.core, 4, list, lambda: False, rig.clock)
    recent = []
    for completed, failed in [(9_000, 0), (9_000, 30), (9_001, 50), (9_001, 50), (9_001, 50)]:
        rig.clock.advance_ms(150_000)
        rig.core.statistics.completed, rig.core.statistics.failed = completed, failed
        stats = usage()
        recent.append((stats["recent_completed"], stats["recent_failed"]))
    assert recent == [(9_000, 0), (9_000, 30), (1, 50), (1, 20), (0, 0)]
