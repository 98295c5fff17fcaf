"""Tests for keeping more of the log while a member is behind."""

from types import SimpleNamespace
from typing import Any

import pytest

from tq import limits
from tq.broker.replica.log_retention import LogRetention
from tq.sim.clock import VirtualClock

ENTRY_BYTES = 10
LAST = 1_000


class Rig:
    """A node whose log has the entries 101 to 1,000, and whose store allows keeping 300 of them."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.reachable = {"n2"}
        self.free_bytes = 1_000_000
        self.journal = SimpleNamespace(
            base_index=100,
            last_index=LAST,
            is_disk_low=False,
            bytes_after=lambda index: (LAST - max(index, 100)) * ENTRY_BYTES,
            statistics=lambda: SimpleNamespace(bytes=9_000),
        )
        self.kept = 0
        context: Any = SimpleNamespace(
            clock=self.clock,
            peer_ids=["n2"],
            router=self,
            disk=SimpleNamespace(free_bytes=lambda: self.free_bytes),
            store=SimpleNamespace(statistics=lambda: SimpleNamespace(used_bytes=12_000)),
            config=SimpleNamespace(limits=SimpleNamespace(disk_free_min_bytes=5_000)),
            node=SimpleNamespace(
                journal=self.journal, commit_queue=SimpleNamespace(commit_index=LAST), compact=self._compact
            ),
        )
        self.retention = LogRetention(context)

    def _compact(self, index: int, wanted_bytes: int = 0) -> None:
        self.kept = max(LAST - max(index, 100), wanted_bytes // ENTRY_BYTES)

    def count_kept(self) -> int:
        self.retention.compact(LAST)
        return self.kept


@pytest.mark.parametrize(
    ("report", "is_reachable", "kept"),
    [
        pytest.param((LAST, None), True, 0, id="up to date"),
        pytest.param((900, None), True, 100, id="lagging"),
        pytest.param((900, None), False, 100, id="unreachable"),
        pytest.param((200, None), False, 300, id="beyond the share of the store"),
        pytest.param((50, None), False, 0, id="unreachable and beyond the log"),
        pytest.param((50, None), True, 300, id="about to get a snapshot"),
        pytest.param((50, 200), True, 800, id="receiving a snapshot"),
        pytest.param(None, False, 300, id="unknown"),
    ],
)
def test_entries_kept_for_a_member(report, is_reachable, kept):
    rig = Rig()
    if report is not None:
        rig.retention.on_report("n2", *report)
    if not is_reachable:
        rig.reachable.clear()
    assert rig.count_kept() == kept


@pytest.mark.parametrize(("free_bytes", "kept"), [(11_000, 300), (9_000, 100), (8_000, 0), (0, 0)])
def test_space_for_a_snapshot_and_the_watermark_stays_free(free_bytes, kept):
    rig = Rig()
    rig.free_bytes = free_bytes
    assert rig.count_kept() == kept


@pytest.mark.parametrize("event", ["silence", "low disk"])
def test_receiver_of_a_snapshot_cannot_hold_the_log_without_limit(event):
    rig = Rig()
    rig.retention.on_report("n2", 50, 200)
    if event == "silence":
        rig.clock.advance_ms(limits.SNAPSHOT_KEEP_MS)
    else:
        rig.journal.is_disk_low = True
    assert rig.count_kept() == 300
