"""The first entry of a cluster whose state is older than ``OLDEST_LIVE``, as that of a new cluster is."""

import pytest

from tests.simulation.cluster.scripting import ScriptClient, assert_replicas_equal
from tests.unit.broker.rig import task
from tq.broker.cluster.format_gate import FormatGate
from tq.broker.cluster.status_fanout import RESPONSE_TIMEOUT_MS, StatusFanout
from tq.broker.leader import proposer
from tq.model import cbor
from tq.protocol import messages as m
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.cluster import SimCluster
from tq.statemachine.apply import encode_entry
from tq.statemachine.log_formats import OLDEST_LIVE

pytestmark = pytest.mark.usefixtures("quiet")


def list_formats(cluster):
    return [cbor.loads_entry(entry.data)[0] for entry in cluster.committed.entries.values() if entry.data]


def test_leader_writes_nothing_until_the_reports_arrive(monkeypatch):
    cluster = SimCluster(1)
    with monkeypatch.context() as patch:
        patch.setattr(FormatGate, "on_report", lambda *_: None)
        cluster.start_all()
        with monkeypatch.context() as silence:  # The leader would repeat each answered query immediately.
            silence.setattr(StatusFanout, "on_message", lambda *_: None)
            cluster.run(30_000)
        cluster.run(RESPONSE_TIMEOUT_MS)
        (leader,) = [host for host in cluster.hosts.values() if host.node.is_leader]
        assert not leader.broker.is_serving
        assert list_formats(cluster) == []
        follower = next(name for name in cluster.hosts if name != leader.name)
        client = ScriptClient(cluster, follower)
        rid = client.ask(m.SubmitTask, [task(1)])
        cluster.run(100)
        assert leader.broker.remote_nodes.relay.statistics()["incoming"] == 0
    assert isinstance(client.answer(rid), m.SubmitReply)
    assert min(list_formats(cluster)) >= OLDEST_LIVE
    assert_replicas_equal(cluster)


def test_simulator_detects_a_leader_that_serves_an_old_state(monkeypatch):
    monkeypatch.setattr(
        proposer, "encode_entry", lambda time_ms, commands, _: encode_entry(time_ms, commands, OLDEST_LIVE - 1)
    )
    cluster = SimCluster(1)
    cluster.start_all()
    with pytest.raises(InvariantViolation, match=f"format {OLDEST_LIVE - 1}"):
        cluster.elect()
