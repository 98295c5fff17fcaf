"""Tests for when a cluster raises its log format without being asked."""

from __future__ import annotations

import attrs
import pytest

from tests.unit.broker.rig import BrokerRig, task, task_id
from tq import limits
from tq.broker.leader.services import incremental
from tq.statemachine import format_version
from tq.statemachine.log_formats import FINISHED_BYTES_FORMAT, FORMAT, WORKFLOW_RULES_FORMAT


def test_new_cluster_starts_with_the_newest_format() -> None:
    assert BrokerRig().broker.replica.applier.machine.format == FORMAT


@pytest.fixture
def upgraded(monkeypatch: pytest.MonkeyPatch) -> BrokerRig:
    with monkeypatch.context() as before:
        before.setattr(incremental, "next_format_upgrade", lambda *_: None)
        rig = BrokerRig()
        rig.connect().submit(task(1))
    rig.restart()
    return rig


def test_upgraded_cluster_can_be_downgraded_until_the_window_ends(upgraded: BrokerRig) -> None:
    upgraded.advance_ms(limits.DOWNGRADE_WINDOW_MS_DEFAULT - 1_000)
    assert upgraded.broker.replica.applier.machine.format == 1
    upgraded.advance_ms(2_000)
    assert upgraded.broker.replica.applier.machine.format == FORMAT


def test_size_limit_ends_the_window_and_follows_the_configuration(upgraded: BrokerRig) -> None:
    for size in (5_000, 5_000, 7_000, 0):
        retention = attrs.evolve(upgraded.settings.retention, finished_keep_bytes=size)
        upgraded.settings = attrs.evolve(upgraded.settings, retention=retention)
        upgraded.restart()
        upgraded.advance_ms(1_000)
        machine = upgraded.broker.replica.applier.machine
        assert (machine.format, machine.settings.finished_keep_bytes) == (FINISHED_BYTES_FORMAT, size)


def test_cluster_with_workflows_gets_the_workflow_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    """The workflows were submitted to the previous version, and may need the newer rules from now on."""
    with monkeypatch.context() as before:
        before.setattr(incremental, "next_format_upgrade", lambda *_: None)
        before.setattr(format_version, "preferred_format", format_version.required_format)
        rig = BrokerRig()
        client = rig.connect()
        client.submit(task(1))
        client.submit(task(2, depends_on=((task_id(1), 0),)))
        assert rig.broker.replica.applier.machine.format == 3
    rig.restart()
    rig.advance_ms(1_000)
    assert rig.broker.replica.applier.machine.format == WORKFLOW_RULES_FORMAT
