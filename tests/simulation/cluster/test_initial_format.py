"""A cluster with tasks skips the downgrade window only if it has never involved an older version."""

import pytest

from tests.simulation.cluster.next_format import NEXT, add_next_format
from tests.simulation.cluster.rebuilding import lose_disk
from tests.simulation.cluster.restoring import restored
from tests.simulation.cluster.scripting import ScriptClient
from tq.broker.cluster.format_gate import FormatGate
from tq.broker.cluster.old_node_guard import REPORT_WAIT_MS
from tq.protocol import messages as m
from tq.sim.cluster import SimCluster
from tq.statemachine.log_formats import FORMAT

pytestmark = pytest.mark.usefixtures("quiet")

REPORT_MS = 30_000  # Every node requests the status of its peers within this time.


@pytest.fixture(autouse=True)
def next_format(monkeypatch):
    add_next_format(monkeypatch)


def start_with_a_task(monkeypatch, method, replacement):
    with monkeypatch.context() as patch:
        patch.setattr(FormatGate, method, replacement)
        cluster = SimCluster(1)
        cluster.start_all()
        cluster.run(REPORT_WAIT_MS)
        ScriptClient(cluster, cluster.elect()).submit(1)
        cluster.run(REPORT_MS)
    assert log_format(cluster) < NEXT
    return cluster


def log_format(cluster):
    return cluster.broker(cluster.elect()).replica.machine.format


def test_new_cluster_gets_the_newest_format_when_a_late_report_arrives(monkeypatch):
    on_report = FormatGate.on_report

    def ignore_one_peer(gate, peer, supported):
        if peer != max(set(gate._voters()) - {gate._node_id}):
            on_report(gate, peer, supported)

    cluster = start_with_a_task(monkeypatch, "on_report", ignore_one_peer)
    cluster.run(REPORT_MS)
    assert log_format(cluster) == NEXT


def test_cluster_that_had_an_older_node_keeps_its_downgrade_window(monkeypatch):
    cluster = start_with_a_task(monkeypatch, "supported_range", lambda _self: [1, FORMAT])
    cluster.run(REPORT_MS)
    assert cluster.broker(cluster.elect()).remote_nodes.format_gate.format_error(NEXT) is None
    assert log_format(cluster) < NEXT


def test_rejoined_node_keeps_the_downgrade_window_as_the_leader(monkeypatch):
    cluster = start_with_a_task(monkeypatch, "supported_range", lambda _self: [1, FORMAT])
    client, name = ScriptClient(cluster, cluster.elect()), cluster.followers()[0]
    lose_disk(cluster, name)
    cluster.start(name)
    cluster.run(3_000)
    client.call(m.ChangeCluster, "add", {"node": name})
    cluster.run(5_000)
    client.call(m.ChangeCluster, "transfer", {"to": name})
    cluster.run(REPORT_MS)
    assert cluster.elect() == name
    assert log_format(cluster) < NEXT


@pytest.mark.parametrize("size", [1, 3])
def test_cluster_restored_from_an_older_backup_keeps_its_downgrade_window(monkeypatch, size):
    with monkeypatch.context() as patch:
        patch.setattr(FormatGate, "supported_range", lambda _self: [1, FORMAT])
        cluster, _grants = restored(size)
    cluster.start_all()
    cluster.run(REPORT_MS)
    assert log_format(cluster) < NEXT
