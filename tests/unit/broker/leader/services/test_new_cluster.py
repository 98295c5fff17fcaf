"""Tests for when a cluster raises its log format without being asked."""

from pathlib import Path

import attrs
import pytest

from tests.simulation.cluster.next_format import NEXT, add_next_format
from tests.unit.broker.rig import BrokerRig, task
from tq import limits
from tq.broker.embedded.record import record_start
from tq.statemachine.log_formats import FORMAT
from tq.util.queue_directory import QueueDirectory


def test_new_cluster_starts_with_the_newest_format(monkeypatch: pytest.MonkeyPatch) -> None:
    add_next_format(monkeypatch)
    assert BrokerRig().broker.replica.applier.machine.format == NEXT


@pytest.fixture
def upgraded(monkeypatch: pytest.MonkeyPatch) -> BrokerRig:
    rig = BrokerRig()
    rig.connect().submit(task(1))
    add_next_format(monkeypatch)
    rig.restart()
    return rig


def test_upgraded_cluster_can_be_downgraded_until_the_window_ends(upgraded: BrokerRig) -> None:
    upgraded.advance_ms(limits.DOWNGRADE_WINDOW_MS_DEFAULT - 1_000)
    assert upgraded.broker.replica.applier.machine.format == FORMAT
    upgraded.advance_ms(2_000)
    assert upgraded.broker.replica.applier.machine.format == NEXT


def test_embedded_broker_continues_the_window_of_its_predecessor(upgraded: BrokerRig, tmp_path: Path) -> None:
    directory = QueueDirectory(str(tmp_path))
    for expected in (FORMAT, NEXT):
        upgraded.restart()
        record_start(directory, {}, upgraded.broker, upgraded.broker.clock)
        for number in range(2):  # The first worker starts the window, and the second one can end it.
            upgraded.advance_ms(limits.DOWNGRADE_WINDOW_MS_DEFAULT * 2 // 3 * number)
            upgraded.connect().register(number)
            upgraded.advance_ms(1_000)
        assert upgraded.broker.replica.applier.machine.format == expected


def test_size_limit_follows_the_configuration(upgraded: BrokerRig) -> None:
    for size in (5_000, 5_000, 7_000, 0):
        retention = attrs.evolve(upgraded.settings.retention, finished_keep_bytes=size)
        upgraded.settings = attrs.evolve(upgraded.settings, retention=retention)
        upgraded.restart()
        upgraded.advance_ms(1_000)
        machine = upgraded.broker.replica.applier.machine
        assert (machine.format, machine.settings.finished_keep_bytes) == (FORMAT, size)
