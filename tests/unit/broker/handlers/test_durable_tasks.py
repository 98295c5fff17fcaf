"""Tests for the running steps that the leader keeps, and for durable tasks in a partly upgraded cluster."""

from __future__ import annotations

import pytest

from tests.unit.broker.rig import BrokerRig, task, task_id
from tq import App, step
from tq.broker.cluster.format_gate import FormatGate
from tq.errors import TqError, Unsupported
from tq.model.positions import GRANT_FENCE
from tq.protocol import messages as m
from tq.statemachine.log_formats import DURABLE_FORMAT
from tq.testing import memory_broker


def test_task_shows_the_running_steps_of_its_latest_heartbeat() -> None:
    peer = BrokerRig().connect()
    peer.submit(task(1))
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    leases = [[task_id(1), grant[GRANT_FENCE]]]
    peer.call(m.Heartbeat, session, leases, {}, [[grant[GRANT_FENCE], "charge", 3_000], [999, "other", 1]])
    assert [running["name"] for running in peer.get(task_id(1))["running_steps"]] == ["charge"]
    peer.call(m.Heartbeat, session, leases)
    assert "running_steps" not in peer.get(task_id(1))


def test_durable_task_runs_no_step_until_all_brokers_are_upgraded(monkeypatch: pytest.MonkeyPatch) -> None:
    app, effects = App(), []

    def reject_new_format(_gate: FormatGate, format_: int, *_ignored: object) -> TqError | None:
        return Unsupported("n2 is outdated") if format_ >= DURABLE_FORMAT else None

    @step(name="charge")
    def charge(name: str) -> None:
        effects.append(name)

    @app.durable_task(name="durable")
    def durable() -> None:
        charge("durable")

    @app.task(name="plain")
    def plain() -> None:
        charge("plain")

    monkeypatch.setattr(FormatGate, "format_error", reject_new_format)
    with memory_broker() as broker:
        broker.run(app)
        handle = durable.submit()
        plain.submit()
        broker.advance(200)
        assert effects == ["plain"]
        monkeypatch.undo()
        handle.result(timeout=200)
        assert effects == ["plain", "durable"]
