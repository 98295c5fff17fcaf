"""Tests for the administrative request handlers."""

import pytest

from tests.unit.broker.rig import SESSION, BrokerRig, connect_with_task
from tq.errors import InvalidRequest, Unsupported
from tq.model.enums import Feature
from tq.protocol import messages as m


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def test_workers_are_listed(rig):
    peer = connect_with_task(rig)
    peer.call(m.RegisterWorker, SESSION, "host-1-abc", ["work", Feature.INPUTS], ["default", "low"], {"version": "1"})
    peer.claim(SESSION, 1)
    peer.call(m.Heartbeat, SESSION, [], {"cpu_percent": 12})
    (row,) = peer.call(m.Workers).workers
    assert (row["name"], row["types"], row["queues"]) == ("host-1-abc", ["work"], ["default", "low"])
    assert (row["running"], row["info"], row["stats"]) == (1, {"version": "1"}, {"cpu_percent": 12})


@pytest.mark.parametrize(
    ("change", "arguments", "error"),
    [
        ("grow", {}, Unsupported),
        ("transfer", {"from": 1, "to": None}, InvalidRequest),
        ("transfer", {"from": "n1", "to": ["n2"]}, InvalidRequest),
        ("replace", {"node": None, "incarnation": None}, InvalidRequest),
        ("replace", {"node": "n1", "incarnation": bytes(16)}, InvalidRequest),
    ],
)
def test_invalid_cluster_changes_are_rejected(rig, change, arguments, error):
    peer = rig.connect()
    with pytest.raises(error):
        peer.call(m.ChangeCluster, change, arguments)
    assert peer.call(m.Ping).index, "the connection stays open"


def test_transfer_to_the_current_leader_does_nothing(rig):
    peer = rig.connect()
    for arguments in ({"from": "n2"}, {"to": "n1"}):
        assert peer.call(m.ChangeCluster, "transfer", arguments).answer == {"leader": "n1", "to": None}
