"""Helpers for running a Raft node on a simulated disk."""

from typing import Any

from pysyncobj.node import Node as Member

from tq.raft.commit_queue import Entry
from tq.raft.log.journal import Journal
from tq.raft.log.recovery import open_journal
from tq.raft.log.sync import InlineSync, SyncStrategy
from tq.raft.node import Node
from tq.sim.clock import VirtualClock
from tq.sim.disk import SimDisk
from tq.sim.random import SeededRandom

SEGMENT_BYTES = 600


def open_test_journal(
    disk: SimDisk, *, floor: int = 0, segment_bytes: int = SEGMENT_BYTES, tail_bytes: int = 1000
) -> Journal:
    return open_journal(
        disk, SeededRandom(5), applied_index=floor, segment_bytes=segment_bytes, tail_bytes_max=tail_bytes
    )


def open_node(
    disk: SimDisk,
    *,
    applied: int = 0,
    sync: SyncStrategy | None = None,
    segment_bytes: int = SEGMENT_BYTES,
    tail_bytes: int = 1000,
    clock: VirtualClock | None = None,
    peers: list[str] | None = None,
) -> Node:
    clock = clock or VirtualClock()
    return Node(
        node_id="n1",
        peers=peers or [],
        disk=disk,
        clock=clock,
        random=SeededRandom(7),
        sync=sync or InlineSync(clock),
        applied_index=applied,
        election_ms=(600, 1_200),
        heartbeat_ms=150,
        segment_bytes=segment_bytes,
        tail_bytes_max=tail_bytes,
    )


def open_leader(disk: SimDisk, **options: Any) -> Node:
    """Return a leader whose committed entries have all been delivered."""
    node = open_node(disk, **options)
    node.turn()
    assert node.is_leader
    take_all(node)
    return node


def take_all(node: Node) -> list[Entry]:
    entries: list[Entry] = []
    while some := node.commit_queue.take(100):
        entries += some
    return entries


def commit(node: Node, *datas: bytes) -> list[Entry]:
    """Propose entries, run a turn and return the committed entries."""
    for data in datas:
        node.propose(data)
    node.turn()
    return take_all(node)


def depose(node: Node, term: int) -> None:
    """Make SyncObj step down by sending it a higher-term vote request that it cannot grant."""
    request = {"type": "request_vote", "term": term, "last_log_term": -1, "last_log_index": 0}
    node._syncobj._feed(Member("n2"), request, 0.0)


def fill(journal: Journal, count: int, *, term: int = 1, size: int = 50, synced: bool = True) -> None:
    """Append ``count`` entries, one sync each."""
    if journal.term < term:
        journal.set_term(term, "n1")
    for _ in range(count):
        index = journal.last_index + 1
        journal.append(b"\x01" + content(index, size), index, term)
        if synced:
            journal.sync()


def content(index: int, size: int = 50) -> bytes:
    return (b"entry %d " % index).ljust(size, b".")


def segment_paths(disk: SimDisk) -> list[str]:
    return [f"raft/{name}" for name in disk.list("raft") if name.endswith(".seg")]
