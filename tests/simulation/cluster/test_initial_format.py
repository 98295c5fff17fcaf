"""A cluster with tasks skips the downgrade window only if it has never involved an older version."""

from __future__ import annotations

import pytest

from tests.simulation.cluster.rebuilding import lose_disk
from tests.simulation.cluster.restoring import restored
from tests.simulation.cluster.scripting import ScriptClient, started
from tq.broker.cluster.format_gate import FormatGate
from tq.protocol import messages as m
from tq.statemachine.log_formats import FORMAT

pytestmark = pytest.mark.usefixtures("quiet")

REPORT_MS = 30_000  # Every node requests the status of its peers within this time.


def start_with_a_task(monkeypatch, method, replacement):
    with monkeypatch.context() as patch:
        patch.setattr(FormatGate, method, replacement)
        cluster = started()
        ScriptClient(cluster, cluster.elect()).submit(1)
        cluster.run(REPORT_MS)
    assert log_format(cluster) < FORMAT
    return cluster


def log_format(cluster):
    return cluster.broker(cluster.elect()).replica.machine.format


def test_new_cluster_gets_the_newest_format_when_late_reports_arrive(monkeypatch):
    cluster = start_with_a_task(monkeypatch, "on_report", lambda *_: None)
    cluster.run(REPORT_MS)
    assert log_format(cluster) == FORMAT


def test_cluster_that_had_an_older_node_keeps_its_downgrade_window(monkeypatch):
    cluster = start_with_a_task(monkeypatch, "supported_range", lambda _self: [1, FORMAT - 1])
    cluster.run(REPORT_MS)
    assert cluster.broker(cluster.elect()).remote_nodes.format_gate.format_error(FORMAT) is None
    assert log_format(cluster) < FORMAT


def test_rejoined_node_keeps_the_downgrade_window_as_the_leader(monkeypatch):
    cluster = start_with_a_task(monkeypatch, "supported_range", lambda _self: [1, FORMAT - 1])
    client, name = ScriptClient(cluster, cluster.elect()), cluster.followers()[0]
    lose_disk(cluster, name)
    cluster.start(name)
    cluster.run(3_000)
    client.call(m.ChangeCluster, "add", {"node": name})
    cluster.run(5_000)
    client.call(m.ChangeCluster, "transfer", {"to": name})
    cluster.run(REPORT_MS)
    assert cluster.elect() == name
    assert log_format(cluster) < FORMAT


@pytest.mark.parametrize("size", [1, 3])
def test_cluster_restored_from_an_older_backup_keeps_its_downgrade_window(monkeypatch, size):
    with monkeypatch.context() as patch:
        patch.setattr(FormatGate, "supported_range", lambda _self: [1, FORMAT - 1])
        cluster, _grants = restored(size)
    cluster.start_all()
    cluster.run(REPORT_MS)
    assert log_format(cluster) < FORMAT
