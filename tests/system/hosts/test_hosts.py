"""A cluster on a real network stack keeps serving clients when hosts and links fail."""

from collections.abc import Iterator

import pytest

from tests.system.hosts.cluster import BROKERS, Cluster
from tests.system.hosts.network import Network, skip_reason
from tq import Client

pytestmark = pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason()))


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    with Network(tmp_path_factory.mktemp("network")) as network:
        yield network


@pytest.fixture(scope="module")
def started(network: Network, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    cluster = Cluster(network, tmp_path_factory.mktemp("cluster"))
    cluster.start()
    return cluster


@pytest.fixture
def cluster(started: Cluster, network: Network, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Return the cluster once all of its nodes are ready."""
    failed_before = request.session.testsfailed
    started.eventually("all brokers are ready", lambda: all(started.is_ready(name) for name in BROKERS))
    yield started
    if request.session.testsfailed > failed_before:
        print(started.logs())
        network.restore()


def check_round_trip(client: Client) -> None:
    """Submit a task from the client's host and check the result from the worker's host."""
    task = client.submit("echo", b"over the network")
    assert client.wait(task.id, timeout=30).result == b"over the network"


def tolerated_failures(cluster: Cluster) -> int:
    return int(cluster.with_client(lambda client: client.cluster_status())["may_lose"])


def test_task_runs_on_another_host(cluster: Cluster) -> None:
    cluster.with_client(check_round_trip)


def test_partitioned_leader_steps_down(cluster: Cluster, network: Network) -> None:
    leader = cluster.wait_for_leader()

    def scenario(client: Client) -> None:
        check_round_trip(client)
        network.cut(cluster.brokers[leader])
        check_round_trip(client)
        cluster.eventually("the failure is detected", lambda: cluster.leader(leader) is None)
        assert cluster.wait_for_leader(without=leader)
        network.heal(cluster.brokers[leader])
        check_round_trip(client)

    cluster.with_client(scenario)


def test_cluster_survives_frozen_leader(cluster: Cluster, network: Network) -> None:
    leader = cluster.wait_for_leader()

    def scenario(client: Client) -> None:
        check_round_trip(client)
        network.pause(cluster.brokers[leader])
        check_round_trip(client)
        network.resume(cluster.brokers[leader])
        check_round_trip(client)

    cluster.with_client(scenario)


def test_leader_that_receives_nothing_is_replaced(cluster: Cluster, network: Network) -> None:
    """The followers keep receiving the leader's packets."""
    leader = cluster.wait_for_leader()
    followers = [host for name, host in cluster.brokers.items() if name != leader]
    cluster.brokers[leader].drop_packets_from(*followers)
    assert cluster.wait_for_leader(without=leader)
    cluster.with_client(check_round_trip)
    cluster.brokers[leader].accept_packets_from(*followers)


def test_broker_rejoins_with_new_address(cluster: Cluster) -> None:
    before = cluster.brokers["broker2"].address
    cluster.lose("broker2")
    cluster.with_client(check_round_trip)
    cluster.eventually("the node is reported as unavailable", lambda: tolerated_failures(cluster) == 0)
    assert cluster.replace("broker2").address != before
    cluster.eventually("the node has rejoined", lambda: cluster.is_ready("broker2"))
    cluster.with_client(check_round_trip)
    cluster.eventually("all nodes are available", lambda: tolerated_failures(cluster) == 1)
