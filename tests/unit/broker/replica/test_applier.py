"""Tests for applying entries and checkpointing the store."""

from typing import Any

import attrs
import pytest

from tests.unit.broker.rig import BrokerRig, complete, task, task_id
from tq import config, limits
from tq.broker.core.background import InlineRunner
from tq.broker.replica.applier import Applier
from tq.errors import StorageFailed
from tq.protocol import messages as m
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.commands import Command, SessionOpen, Submit
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore
from tq.store.store import StoreFull


@attrs.frozen
class Entry:
    index: int
    term: int
    data: bytes


class SlowDiskRunner(InlineRunner):
    """Finishes a job only when the caller blocks, or while ``is_stalled`` is false."""

    is_stalled = False

    def poll(self):
        return not self.is_stalled and super().poll()

    def wait(self):
        self.is_stalled = False


class Rig:
    def __init__(self) -> None:
        self.runner = SlowDiskRunner()
        self.store = MemoryStore()
        self.log: list[Entry] = []
        self.applied: list[tuple[int, Any]] = []
        self.machines = 0
        self.applier = Applier(
            self.store, self._machine, lambda first, end: self.log[first - 1 : end - 1], self.runner, self._on_applied
        )

    def _machine(self) -> StateMachine:
        self.machines += 1
        return StateMachine(self.store.txn)

    def _on_applied(self, entry, applied) -> None:
        self.applied.append((entry.index, applied and applied.responses))

    def entry(self, *commands: Command) -> Entry:
        index = len(self.log) + 1
        data = encode_entry(1_000 + index, commands) if commands else b""
        self.log.append(Entry(index, 1, data))
        return self.log[-1]

    def submit(self, number: int) -> Entry:
        return self.entry(Submit([task(number)]))


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_entries_are_applied_in_order_with_their_results(rig):
    rig.applier.apply([rig.entry(), rig.submit(1), rig.submit(1)])
    assert rig.applied == [(1, None), (2, [[0]]), (3, [[[1, 2, task_id(1), None]]])]
    assert rig.applier.applied_index == 3


def test_applied_entries_are_skipped(rig):
    entries = [rig.submit(1), rig.submit(2)]
    rig.applier.apply(entries)
    rig.applier.apply(entries)
    assert len(rig.applied) == 2


def test_log_gap_stops_the_node(rig):
    rig.applier.apply([rig.submit(1)])
    rig.submit(2)
    with pytest.raises(AssertionError, match=r"entry 3 .* entry 1"):
        rig.applier.apply([rig.submit(3)])
    assert len(rig.applied) == 1


def test_applied_and_checkpointed_indexes_are_separate(rig):
    rig.applier.apply([rig.submit(1), rig.submit(2)])
    assert (rig.applier.applied_index, rig.store.checkpointed_index) == (2, 0)
    rig.applier.checkpoint()
    assert rig.store.checkpointed_index == 2
    rig.applier.checkpoint()
    assert rig.applier.statistics().checkpoints == 1


def test_large_transaction_is_committed_early(rig, monkeypatch):
    monkeypatch.setattr(limits, "CHECKPOINT_DIRTY_BYTES", 5_000)
    rig.applier.apply([rig.entry(Submit([task(1, payload=bytes(10_000))]))])
    assert rig.store.committed_index == 1
    rig.applier.apply([rig.submit(2)])
    assert rig.store.committed_index == 1


def test_entries_are_applied_during_a_sync_until_the_transaction_is_full(rig, monkeypatch):
    monkeypatch.setattr(limits, "CHECKPOINT_DIRTY_BYTES", 5_000)
    monkeypatch.setattr(limits, "CHECKPOINT_DIRTY_BYTES_MAX", 25_000)
    rig.runner.is_stalled = True
    indexes = []
    for number in range(1, 5):
        rig.applier.apply([rig.entry(Submit([task(number, payload=bytes(10_000))]))])
        indexes.append((rig.store.committed_index, rig.store.checkpointed_index))
    assert indexes == [(1, 0), (1, 0), (1, 0), (4, 1)]


def test_full_map_during_a_sync_replays_from_the_commit():
    plain, full = Rig(), Rig()
    for rig in (plain, full):
        rig.applier.apply([rig.submit(1)])
        rig.applier.start_checkpoint()
        rig.applier.apply([rig.submit(2)])
    full.store.full_after(0)
    for rig in (plain, full):
        rig.applier.apply([rig.submit(3)])
    assert (full.applier.statistics().replays, full.store.checkpointed_index) == (1, 0)
    assert state_digest(full.store.txn) == state_digest(plain.store.txn)


def test_state_machine_bug_propagates_without_responses(rig):
    rig.log.append(Entry(1, 1, b"\xff"))
    with pytest.raises(Exception):  # noqa: B017  # Any exception must propagate.
        rig.applier.apply(rig.log)
    assert rig.applied == []
    assert rig.applier.applied_index == 0


@pytest.mark.parametrize("puts", range(0, 40, 3))
def test_full_map_is_recovered_by_replay(puts):
    """The store rolls back, grows and replays. The state is the same, and no effect is delivered twice."""
    plain, full = Rig(), Rig()
    for rig in (plain, full):
        rig.applier.apply([rig.entry(SessionOpen(b"s" * 16, "w", ["work"], ["default"])), rig.submit(1)])
        rig.applier.checkpoint()
    full.store.full_after(puts)
    for rig in (plain, full):
        rig.applier.apply([rig.submit(number) for number in range(2, 8)])
    assert full.applied == plain.applied
    assert state_digest(full.store.txn) == state_digest(plain.store.txn)
    statistics = full.applier.statistics()
    assert statistics.replays == (1 if full.machines == 2 else 0)
    assert statistics.applied_index == 8


def test_map_that_stays_full_stops_the_node(rig, monkeypatch):
    rig.applier.apply([rig.submit(1)])
    rig.store.full_after(0)
    monkeypatch.setattr(rig.store, "grow", lambda: None)
    with pytest.raises(StoreFull):
        rig.applier.apply([rig.submit(2)])
    assert len(rig.applied) == 1


# ---- with a real broker -------------------------------------------------------------------------------


@pytest.mark.parametrize("puts", [0, 1, 2, 5, 9])
def test_running_broker_survives_a_full_map(puts):
    broker_rig = BrokerRig()
    peer = broker_rig.connect()
    session = peer.register()
    subscription = peer.ask(m.Subscribe)
    rid = peer.send_claim(session, 1, 1, 20_000)
    broker_rig.settle()
    broker_rig.store.full_after(puts)
    for number in range(1, 6):
        assert peer.submit(task(number)).items == [0]
    (grant,) = peer.reply(rid).grants
    assert peer.report(session, complete(grant)) == [0]
    assert broker_rig.broker.replica.applier.statistics().replays == 1
    rows = [row for push in peer.pushes if push.subscription == subscription for row in push.events]
    ids = [(row[0], row[1]) for row in rows]
    assert ids == sorted(set(ids)), "an event was delivered twice"
    broker_rig.advance_ms(500)
    broker_rig.restart()
    assert broker_rig.connect().state(task_id(1)) == "completed"


def test_failed_checkpoint_stops_the_node():
    broker_rig = BrokerRig()
    peer = broker_rig.connect()
    peer.submit(task(1))
    broker_rig.store.fail_checkpoint()
    with pytest.raises(StorageFailed):
        broker_rig.advance_ms(500)


def test_log_is_compacted_only_up_to_checkpoints():
    broker_rig = BrokerRig(segment_bytes=1_000)
    peer = broker_rig.connect()
    for number in range(1, 30):
        peer.submit(task(number))
        broker_rig.advance_ms(100)
        assert broker_rig.node.statistics().base_index <= max(1, broker_rig.store.checkpointed_index)
    assert broker_rig.node.statistics().base_index > 10, "the log is compacted"
    broker_rig.lose_power()
    broker_rig.start()
    peer = broker_rig.connect()
    assert all(peer.state(task_id(number)) == "pending" for number in range(1, 30))


@pytest.mark.parametrize(("latency_ms", "checkpoints"), [(1, 100), (50, 10), (700, 1)])
def test_checkpoints_are_less_frequent_on_a_slow_disk(monkeypatch, latency_ms, checkpoints):
    monkeypatch.setattr(MemoryStore, "sync_latency_ms", latency_ms)
    broker_rig = BrokerRig()
    peer = broker_rig.connect()
    for number in range(1, 203):
        peer.submit(task(number))
        broker_rig.advance_ms(50)
    assert broker_rig.store.statistics().checkpoints == checkpoints


@pytest.mark.parametrize(
    ("storage", "payload_bytes", "checkpoints"), [({}, 1, 1), ({}, 300_000, 3), ({"checkpoint_ms": 5_000}, 300_000, 0)]
)
def test_only_heavy_load_checkpoints_more_than_once_a_second(storage, payload_bytes, checkpoints):
    broker_rig = BrokerRig(settings=config.Config(storage=config.StorageSection(**storage)))
    peer = broker_rig.connect()
    for number in range(24):
        peer.submit(task(number, payload=bytes(payload_bytes)))
        broker_rig.advance_ms(50)
    assert broker_rig.store.statistics().checkpoints == checkpoints


def test_replaced_state_resets_the_applier(rig):
    other = Rig()
    for number in range(1, 6):
        other.applier.apply([other.submit(number)])
    other.applier.checkpoint()
    rig.applier.apply([rig.submit(1)])
    copy, intake = other.store.copy(), rig.store.intake()
    for piece in iter(copy.read, b""):
        intake.write(piece)
    intake.finish(5)
    rig.store.adopt(intake)
    rig.applier.on_state_replaced()
    assert (rig.applier.applied_index, rig.machines) == (5, 2)
    entry = other.submit(6)
    other.applier.apply([entry])
    rig.applier.apply([entry])
    assert state_digest(rig.store.txn) == state_digest(other.store.txn)
    rig.applier.applied_index = 7
    with pytest.raises(AssertionError, match="snapshot is older"):
        rig.applier.on_state_replaced()
