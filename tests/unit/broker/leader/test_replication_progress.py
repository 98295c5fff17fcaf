"""Tests for estimating a lagging follower's progress from the bytes that it lacks each second."""

from typing import Any

import attrs

from tq.broker.leader.replication_progress import SAMPLE_INTERVAL_MS, ReplicationProgress
from tq.sim.clock import VirtualClock

MIB = 1 << 20


@attrs.define
class Leader:
    """A fake leader with a growing log of 1 MiB entries and lagging followers."""

    durable_index: int = 1
    lacks: dict[str, int | None] = attrs.field(factory=dict)

    @property
    def journal(self) -> Leader:
        return self

    def bytes_after(self, index: int) -> int:
        return (self.durable_index - index) * MIB

    def missing_bytes(self) -> dict[str, int | None]:
        return self.lacks


def reported(*lacks_mib: int | None, grows: int = 0) -> dict[str, Any]:
    """Return the progress of n4 after these samples. The log grows by ``grows`` MiB per second."""
    clock, leader = VirtualClock(), Leader()
    copies = ReplicationProgress(leader, clock)  # type: ignore[arg-type]
    for mib in lacks_mib:
        leader.lacks = {"n4": None if mib is None else mib * MIB}
        copies.run_once()
        clock.advance_ms(SAMPLE_INTERVAL_MS)
        leader.durable_index += grows
    return copies.by_node()["n4"]


def test_progress_reports_received_bytes_and_remaining_time() -> None:
    assert reported(*range(1000, 900, -10)) == {
        "bytes": 90 * MIB,
        "of_bytes": 1000 * MIB,
        "bytes_per_s": 10 * MIB,
        "log_bytes_per_s": 0,
        "left_ms": 91_000,
        "is_slow": False,
    }


def test_log_growth_extends_the_remaining_time() -> None:
    actual = reported(*range(1000, 900, -10), grows=5)
    assert (actual["bytes_per_s"], actual["log_bytes_per_s"], actual["left_ms"]) == (15 * MIB, 5 * MIB, 91_000)
    assert actual["of_bytes"] - actual["bytes"] == 910 * MIB
    slow = reported(*range(1000, 1100, 10), grows=15)
    assert (slow["bytes_per_s"], slow["log_bytes_per_s"], slow["left_ms"]) == (5 * MIB, 15 * MIB, None)
    assert not slow["is_slow"], "the rejection is temporary"
    assert reported(*range(1000, 1310, 10), grows=15)["is_slow"]


def test_speeds_are_omitted_with_too_few_samples() -> None:
    assert reported(None)["of_bytes"] is None
    assert reported(None, None, 100, 90) == {
        "bytes": 10 * MIB,
        "of_bytes": 100 * MIB,
        "bytes_per_s": None,
        "log_bytes_per_s": None,
        "left_ms": None,
        "is_slow": False,
    }


def test_progress_restarts_with_a_new_snapshot() -> None:
    assert reported(100, 50, 500, 490)["bytes"] == 10 * MIB


def test_caught_up_follower_is_omitted() -> None:
    clock, leader = VirtualClock(), Leader(lacks={"n4": 5})
    copies = ReplicationProgress(leader, clock)  # type: ignore[arg-type]
    copies.run_once()
    leader.lacks = {}
    clock.advance_ms(SAMPLE_INTERVAL_MS)
    copies.run_once()
    assert copies.by_node() == {}
