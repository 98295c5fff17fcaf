"""Tests for the service that reclaims unused queue and type names."""

from typing import Any

import pytest
import structlog

from tests.unit.broker.rig import BrokerRig, task, task_id
from tq import limits
from tq.broker.leader.name_admission import NameAdmission
from tq.broker.leader.services import interning_gc
from tq.broker.leader.services.interning_gc import PAUSE_MS_MIN, REJECTED_PAUSE_MS, NameCollector
from tq.errors import Backpressure, Unsupported
from tq.protocol import messages as m
from tq.sim.clock import VirtualClock
from tq.statemachine.commands import NamesForget


class Rig:
    """A fake state machine with names, and a fake proposer that responds on demand."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.name_counts = {"queues": 0, "types": 3}
        self.is_sweeping = False
        self.is_full = False
        self.in_flight: list[Any] = []
        self.proposed = 0
        self.name_admission = NameAdmission(lambda: self, self.clock, self._propose)
        self.service = NameCollector(
            lambda: self, self.clock, self._propose, structlog.get_logger(), self.name_admission
        )

    def _propose(self, command, operations, size, done):
        if self.is_full:
            raise Backpressure("full")
        assert isinstance(command, NamesForget)
        assert command.limit <= operations <= limits.ENTRY_OPERATIONS_MAX
        self.proposed += 1
        self.in_flight.append(done)

    def answer(self, answer: object) -> None:
        self.in_flight.pop()(answer, 1)

    def proposals_after(self, by_ms: int) -> int:
        """Advance the time, run a tick, and return the number of proposals."""
        before = self.proposed
        self.clock.advance_ms(by_ms)
        self.service.run_once()
        return self.proposed - before


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_sweep_starts_when_half_the_capacity_is_used(rig):
    rig.name_counts["queues"] = limits.NAMES_MAX // 2 - 1
    assert rig.proposals_after(50) == 0
    rig.name_counts["queues"] += 1
    assert rig.proposals_after(50) == 1
    assert rig.proposals_after(50) == 0, "one at a time"
    rig.answer(False)
    assert rig.proposed == 2, "the next slice follows immediately"
    rig.clock.advance_ms(1_950)  # Plus the earlier 50.
    rig.name_counts["queues"] = 100
    rig.answer(True)
    rig.name_counts["queues"] = limits.NAMES_MAX // 2
    assert rig.proposals_after(50) == 0
    rig.name_counts["queues"] += 50
    assert rig.proposals_after(39_900) == 0, "the pause is twenty times the sweep's duration"
    assert rig.proposals_after(50) == 1


def test_sweep_of_a_previous_leader_is_finished(rig):
    rig.is_sweeping = True
    assert rig.proposals_after(50) == 1


def test_sweep_pauses_while_older_nodes_exist(rig):
    rig.name_counts["types"] = limits.NAMES_MAX
    assert rig.proposals_after(50) == 1
    rig.answer(Unsupported("upgrade n2"))
    assert rig.proposals_after(REJECTED_PAUSE_MS - 1) == 0
    assert rig.proposals_after(1) == 1


def test_backpressure_is_retried_at_the_next_tick(rig):
    rig.name_counts["types"] = limits.NAMES_MAX
    rig.is_full = True
    assert rig.proposals_after(50) == 0
    rig.is_full = False
    assert rig.proposals_after(50) == 1


def test_sweep_repeats_periodically_while_all_names_are_used(rig):
    rig.name_counts["types"] = limits.NAMES_MAX
    assert rig.proposals_after(50) == 1
    rig.answer(True)
    assert rig.proposals_after(PAUSE_MS_MIN - 1) == 0
    assert rig.proposals_after(1) == 1


def test_warning_is_logged_once_near_the_limit(rig):
    def warnings() -> int:
        with structlog.testing.capture_logs() as logs:
            rig.proposals_after(REJECTED_PAUSE_MS)
            if rig.in_flight:
                rig.answer(True)
        return len(logs)

    scarce = limits.NAMES_MAX * 4 // 5
    seen = []
    for rig.name_counts["queues"] in (scarce - 1, scarce, scarce + 1, 10, scarce):
        seen.append(warnings())
    assert seen == [0, 1, 0, 0, 1]


def test_queues_can_be_created_and_removed_indefinitely(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "NAMES_MAX", 8)
    monkeypatch.setattr(interning_gc, "PAUSE_MS_MIN", 50)
    broker_rig = BrokerRig()
    peer = broker_rig.connect()
    for n in range(40):
        assert peer.submit(task(n, queue=f"queue-{n}")).items == [0]
        peer.call(m.CancelTask, [task_id(n)], 0)
        peer.call(m.PurgeTasks, b"operation%07d" % n, [task_id(n)])
        broker_rig.advance_ms(100)
    assert broker_rig.broker.replica.applier.machine.name_counts["queues"] <= 8
