"""Shared fakes for the snapshot tests: a minimal Raft node, and a background runner that finishes on demand."""

from types import SimpleNamespace
from typing import Any

from tq.broker.core.background import Job
from tq.raft.commit_queue import PendingSnapshot
from tq.raft.snapshots import DIRECTORY, SnapshotId, SnapshotSource
from tq.sim.clock import VirtualClock
from tq.sim.disk import SimDisk
from tq.sim.random import SeededRandom
from tq.store.memory import MemoryStore
from tq.store.tables import Table


class HeldRunner:
    """Runs its job inside ``poll``, unless ``is_held`` is set."""

    def __init__(self) -> None:
        self.is_held = False
        self.job: Job | None = None
        self.closed = False

    def start(self, job: Job) -> None:
        assert self.job is None
        self.job = job

    def poll(self) -> bool:
        if self.job is None or self.is_held:
            return False
        job, self.job = self.job, None
        job()
        return True

    def close(self) -> None:
        self.closed = True


class FakeNode:
    """A fake Raft node that also stands in for its own journal, commit queue and snapshot receiver."""

    def __init__(self) -> None:
        self.journal = self.commit_queue = self.incoming_snapshot = self
        self.wants_snapshot = False
        self.leader_term = 7
        self.receivers = ["n2"]
        self.base_index = 3
        self.offers: list[SnapshotSource | None] = []
        self.pending_snapshot: PendingSnapshot | None = None
        self.complete_id: SnapshotId | None = None
        self.is_busy = False
        self.rejection: str | None = None
        self.progress: tuple[int, int] | None = None
        self.is_disk_low = False
        self.log: list[str] = []

    def term_at(self, index: int) -> int:
        assert index >= self.base_index, "the index is already compacted"
        return 5

    def list_snapshot_receivers(self) -> list[str]:
        return self.receivers

    def offer_snapshot(self, source: SnapshotSource | None) -> None:
        self.offers.append(source)
        self.wants_snapshot = False

    def poll(self) -> None:
        pass

    def close(self) -> None:
        pass

    def on_snapshot_installed(self) -> None:
        assert self.pending_snapshot is not None
        self.pending_snapshot = None
        self.log.append("installed")


class FakeLog:
    def __init__(self) -> None:
        self.lines: list[str] = []

    def info(self, event: str, **facts: Any) -> None:
        self.lines.append(f"{event} {facts}")

    warning = info


class SnapshotRig:
    def __init__(self) -> None:
        self.node: Any = FakeNode()
        self.disk = SimDisk()
        self.clock = VirtualClock()
        self.store = MemoryStore()
        self.runners: list[HeldRunner] = []
        self.is_held = False
        self.log = FakeLog()
        self.wakes = 0
        self.free_bytes_min = 0

    @property
    def context(self) -> Any:
        config = SimpleNamespace(limits=SimpleNamespace(disk_free_min_bytes=self.free_bytes_min))
        return SimpleNamespace(
            config=config,
            node=self.node,
            store=self.store,
            disk=self.disk,
            clock=self.clock,
            random=SeededRandom(1),
            new_background=self.new_background,
            wake=self.wake,
            log=self.log,
        )

    def new_background(self) -> HeldRunner:
        self.runners.append(HeldRunner())
        self.runners[-1].is_held = self.is_held
        return self.runners[-1]

    def hold(self, is_held: bool) -> None:
        """Stop or resume all background jobs, including future ones."""
        self.is_held = is_held
        for runner in self.runners:
            runner.is_held = is_held

    def wake(self) -> None:
        self.wakes += 1

    def fill(self, index: int, rows: int = 100, store: MemoryStore | None = None) -> None:
        store = self.store if store is None else store
        for number in range(rows):
            store.txn.put(Table.TASKS, b"%d %d" % (index, number), bytes(100))
        store.checkpoint(index)

    def files(self) -> list[str]:
        return self.disk.list(DIRECTORY)
