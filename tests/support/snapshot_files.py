"""Reads the received snapshot that is waiting to be installed."""

from tq.raft.snapshots import find_pending_id, read_verified
from tq.system import Disk


def read_pending_snapshot(disk: Disk) -> bytes | None:
    snapshot_id = find_pending_id(disk)
    return None if snapshot_id is None else b"".join(read_verified(disk, snapshot_id))
