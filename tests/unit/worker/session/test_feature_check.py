"""A worker that declares limits tells a starting cluster from an outdated one."""

import pytest

from tests.unit.worker.rig import CoreRig
from tq.errors import Unsupported
from tq.model.manifest import LimitDeclaration, Manifest
from tq.protocol import messages as m
from tq.protocol.cluster_pin import NO_CLUSTER
from tq.worker.session.feature_check import RECHECK_MS, RECHECKS

DECLARED = [["api", "rate", "1/s"]]


@pytest.fixture
def rig():
    return CoreRig(manifest=Manifest(limits=[LimitDeclaration(*row) for row in DECLARED]))


def connect(rig, features=(), cluster_id=b"C" * 16, leader="127.0.0.1:1"):
    """Complete a handshake, and return the limits of each registration that the worker sends."""
    rig.core.on_connected(m.HelloReply(0, 1, list(features), {}, 1_000, cluster_id, "n1", leader, "tq/test", 0))
    return [message.limits for message in rig.core.step() if isinstance(message, m.RegisterWorker)]


def wait_for_recheck(rig):
    assert not rig.core.should_reconnect
    assert rig.core.wake_ms() <= rig.clock.monotonic_ms() + RECHECK_MS
    rig.clock.advance_ms(RECHECK_MS)
    rig.core.step()
    assert rig.core.should_reconnect
    rig.core.on_disconnected()


def test_node_without_a_cluster_is_not_taken_for_an_old_one(rig):
    assert connect(rig, cluster_id=NO_CLUSTER, leader=None) == [DECLARED]
    assert rig.core.failure is None


def test_worker_waits_until_a_starting_cluster_lists_the_feature(rig):
    for leader in [None] * 10 + ["127.0.0.1:1"] * RECHECKS:
        assert connect(rig, leader=leader) == []
        wait_for_recheck(rig)
    assert connect(rig, ["limits"]) == [DECLARED]


def test_worker_fails_if_a_working_cluster_keeps_omitting_the_feature(rig):
    for _ in range(RECHECKS):
        connect(rig)
        wait_for_recheck(rig)
    assert connect(rig) == []
    assert isinstance(rig.core.failure, Unsupported)
