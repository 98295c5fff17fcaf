"""Tests for the running steps that the leader keeps."""

from tests.unit.broker.rig import BrokerRig, task, task_id
from tq.model.positions import GRANT_FENCE
from tq.protocol import messages as m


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
