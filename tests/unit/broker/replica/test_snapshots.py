"""Tests for the combination of snapshot creation and installation."""

import pytest

from tests.unit.broker.snapshot_rig import SnapshotRig
from tq.broker.replica.snapshots import SnapshotManager


class BothRig(SnapshotRig):
    def __init__(self) -> None:
        super().__init__()
        self.fill(9)
        self.snapshots = SnapshotManager(self.context, lambda: None)


@pytest.fixture
def rig() -> BothRig:
    return BothRig()


def test_compaction_stops_at_a_snapshot_in_progress(rig):
    assert rig.snapshots.compactable_index(20) == 20
    rig.node.wants_snapshot = True
    rig.snapshots.tick()
    assert rig.snapshots.statistics()["is_making"]
    assert (rig.snapshots.compactable_index(20), rig.snapshots.compactable_index(5)) == (9, 5)
    rig.node.journal.is_disk_low = True
    assert rig.snapshots.compactable_index(20) == 20, "free disk space takes precedence over a snapshot"


def test_statistics(rig):
    assert rig.snapshots.statistics() == {
        "made": 0,
        "given_up": 0,
        "installed": 0,
        "is_making": False,
        "is_installing": False,
        "offered_index": None,
        "offered_bytes": 0,
    }
    rig.node.wants_snapshot = True
    rig.snapshots.tick()
    rig.snapshots.tick()
    reported = rig.snapshots.statistics()
    assert (reported["made"], reported["offered_index"]) == (1, 9)
    assert reported["offered_bytes"] == rig.node.offers[-1].id.size


def test_activity_describes_the_current_phase(rig):
    assert rig.snapshots.activity() is None
    rig.node.wants_snapshot = True
    rig.hold(True)
    rig.snapshots.tick()
    assert rig.snapshots.activity() == "makes"
    rig.node.incoming_snapshot.progress = (5, 90)
    assert rig.snapshots.activity() == "receives: 5 of 90 bytes"
    rig.node.incoming_snapshot.progress = None
    rig.hold(False)
    rig.snapshots.tick()
    assert rig.snapshots.activity() == "sends"


def test_rejection_is_logged_when_it_starts_and_ends(rig):
    for refusal in (None, "4 bytes are free", "3 bytes are free", None, None):
        rig.node.incoming_snapshot.rejection = refusal
        rig.snapshots.tick()
    reported = [line for line in rig.log.lines if "the leader's snapshot" in line]
    assert reported == [
        "this node cannot receive the leader's snapshot and will retry {'reason': '4 bytes are free'}",
        "this node can receive the leader's snapshot again {}",
    ]


def test_close_stops_creation_and_installation(rig):
    rig.node.wants_snapshot = True
    rig.snapshots.tick()
    rig.snapshots.close()
    assert (rig.runners[0].closed, rig.store.statistics().readers) == (True, 0)
