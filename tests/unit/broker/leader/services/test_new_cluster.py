from __future__ import annotations

import pytest

from tests.unit.broker.rig import World, task, task_id
from tq.broker.leader.services import incremental
from tq.statemachine import format_version
from tq.statemachine.commands import FORMAT


def test_a_new_cluster_has_the_newest_format_before_anybody_comes() -> None:
    assert World().broker.replica.applier.machine.format == FORMAT


def test_one_that_worked_with_the_version_before_can_go_back(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as before:
        before.setattr(incremental, "newest_format", lambda *_: None)
        world = World()
        world.connect().submit(task(1))
    world.restart()
    world.advance_ms(1_000)
    assert world.broker.replica.applier.machine.format == 1


def test_one_that_has_workflows_gets_their_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    """They were submitted to the version before, and may have to be kept from now on."""
    with monkeypatch.context() as before:
        before.setattr(incremental, "newest_format", lambda *_: None)
        before.setattr(format_version, "wanted_by", format_version.format_of)
        world = World()
        client = world.connect()
        client.submit(task(1))
        client.submit(task(2, depends_on=((task_id(1), 0),)))
        assert world.broker.replica.applier.machine.format == 3
    world.advance_ms(1_000)
    assert world.broker.replica.applier.machine.format == FORMAT
