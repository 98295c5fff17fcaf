"""Tests for when a cluster raises its log format without being asked."""

from __future__ import annotations

import pytest

from tests.unit.broker.rig import BrokerRig, task, task_id
from tq.broker.leader.services import incremental
from tq.statemachine import format_version
from tq.statemachine.commands import FORMAT, WORKFLOW_RULES_FORMAT


def test_new_cluster_starts_with_the_newest_format() -> None:
    assert BrokerRig().broker.replica.applier.machine.format == FORMAT


def test_upgraded_cluster_can_still_be_downgraded(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as before:
        before.setattr(incremental, "next_format_upgrade", lambda *_: None)
        rig = BrokerRig()
        rig.connect().submit(task(1))
    rig.restart()
    rig.advance_ms(1_000)
    assert rig.broker.replica.applier.machine.format == 1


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
    rig.advance_ms(1_000)
    assert rig.broker.replica.applier.machine.format == WORKFLOW_RULES_FORMAT
