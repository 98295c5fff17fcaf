"""A scenario in which a single-node Raft group loses power at every write and sync."""

import copy
import os

import pytest

from tq.raft.commit_queue import Entry
from tq.raft.log.sync import InlineSync
from tq.raft.node import Node
from tq.sim.clock import VirtualClock
from tq.sim.delayed_sync import DelayedSync
from tq.sim.disk import PowerLoss, SimDisk
from tq.sim.random import SeededRandom

LONG = os.environ.get("TQ_LONG") == "1"
LOSSES = 12 if LONG else 3
SEGMENT_BYTES = 700
TAIL_BYTES = 200


class AckRecorder:
    """An observer that survives power loss and records acknowledged entries and the store's checkpoint."""

    def __init__(self) -> None:
        self.promised: dict[int, tuple[int, bytes]] = {}
        self.proposed: dict[tuple[int, int], bytes] = {}
        self.led: list[int] = []
        self.checkpoint = 0
        self.applied = 0

    def begin_process(self) -> None:
        self.applied = self.checkpoint

    def take(self, entries: list[Entry]) -> None:
        for entry in entries:
            assert entry.index == self.applied + 1, "lost or twice"
            self.applied = entry.index
            recorded = self.promised.setdefault(entry.index, (entry.term, entry.data))
            assert recorded == (entry.term, entry.data), "what was promised changed"
            if entry.data:
                assert self.proposed[entry.term, entry.index] == entry.data, "nobody proposed this"

    def leads(self, term: int) -> None:
        assert self.applied >= max(self.promised), "a leader does not know all that was promised"
        assert all(term > led for led in self.led), "a term is led twice"
        self.led.append(term)


class NodeProcess:
    """One process: a node and its driver."""

    def __init__(self, disk: SimDisk, recorder: AckRecorder, random: SeededRandom, *, late: bool) -> None:
        clock = VirtualClock()
        self.recorder = recorder
        self.random = random
        self.late = DelayedSync() if late else None
        self.led = False
        recorder.begin_process()
        self.node = Node(
            node_id="n1",
            peers=[],
            disk=disk,
            clock=clock,
            random=random,
            sync=self.late or InlineSync(clock),
            applied_index=recorder.checkpoint,
            election_ms=(600, 1_200),
            heartbeat_ms=150,
            segment_bytes=SEGMENT_BYTES,
            tail_bytes_max=TAIL_BYTES,
        )

    def turn(self) -> None:
        self.node.turn()
        while entries := self.node.commit_queue.take(100):
            self.recorder.take(entries)
        assert self.node.commit_queue.commit_index <= self.node.journal.durable_index <= self.node.last_index
        if self.node.is_leader and not self.led:
            self.led = True
            self.recorder.leads(self.node.term)

    def step(self) -> None:
        choice = self.random.below(10)
        if choice < 6 and self.node.is_leader:
            for _ in range(1 + self.random.below(3)):
                # Start with a CBOR array header, like the broker's entries
                data = b"\x83" + self.random.bytes(1 + self.random.below(120))[1:]
                self.recorder.proposed[self.node.propose(data)] = data
        elif choice == 6:
            self.recorder.checkpoint = self.recorder.applied
        elif choice == 7:
            self.node.compact(self.recorder.checkpoint)
        if self.late is not None and self.random.below(2):
            self.late.run()
        self.turn()

    def until_leader(self) -> None:
        for _ in range(3):
            if self.late is not None:
                self.late.run()
            self.turn()
        assert self.led


def play(disk: SimDisk, recorder: AckRecorder, seed: int, *, late: bool) -> None:
    random = SeededRandom(seed)
    for _ in range(4):
        process = NodeProcess(disk, recorder, random, late=late)
        for _ in range(14):
            process.step()
        if random.below(2):
            process.node.close()
        disk.crash()


def recover(disk: SimDisk, recorder: AckRecorder, seed: int, *, late: bool) -> None:
    """Restart after a power loss, and run until a second one."""
    random = SeededRandom(seed)
    disk.power_loss(random)
    disk.stop_at(disk.steps + 1 + random.below(30))
    try:
        play(disk, recorder, seed, late=late)
    except PowerLoss:
        disk.power_loss(random)
    disk.stop_at(None)
    process = NodeProcess(disk, recorder, random, late=late)
    process.until_leader()
    for _ in range(4):
        process.step()


def at_every_step(seed: int, *, late: bool, every: int = 1) -> int:
    """Cut the power at one in ``every`` disk operations, and return the number of runs."""
    reference_disk = SimDisk()
    play(reference_disk, AckRecorder(), seed, late=late)
    steps = range(1, reference_disk.steps + 1, every)
    for step in steps:
        disk, recorder = SimDisk(), AckRecorder()
        disk.stop_at(step)
        with pytest.raises(PowerLoss):
            play(disk, recorder, seed, late=late)
        for loss in range(LOSSES):
            try:
                recover(*copy.deepcopy((disk, recorder)), 1_000 * step + loss, late=late)
            except BaseException as error:
                error.add_note(f"seed {seed}, power lost at step {step}, loss {loss}")
                raise
    return len(steps) * LOSSES
