"""A cluster over a real network: what its machines and the links between them do to those who use it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.system.hosts.cluster import BROKERS, Cluster
from tests.system.hosts.network import Network, why_not
from tq import Client

pytestmark = pytest.mark.skipif(why_not() is not None, reason=str(why_not()))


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
    """Sound before each test."""
    failed_before = request.session.testsfailed
    started.eventually("all serve", lambda: all(started.is_ready(name) for name in BROKERS))
    yield started
    if request.session.testsfailed > failed_before:
        print(started.logs())
        network.restore()


def works(client: Client) -> None:
    """A task goes from the client's machine to the worker's, and its result comes back."""
    task = client.submit("echo", b"over the network")
    assert client.wait(task.id, timeout=30).result == b"over the network"


def may_lose(cluster: Cluster) -> int:
    return int(cluster.with_client(lambda client: client.cluster_status())["may_lose"])


def test_work_is_done_on_another_machine(cluster: Cluster) -> None:
    cluster.with_client(works)


def test_a_leader_that_is_cut_off_leads_no_more(cluster: Cluster, network: Network) -> None:
    leader = cluster.elected()

    def story(client: Client) -> None:
        works(client)
        network.cut(cluster.brokers[leader])
        works(client)
        cluster.eventually("it has noticed", lambda: cluster.leader(leader) is None)
        assert cluster.elected(without=leader)
        network.heal(cluster.brokers[leader])
        works(client)

    cluster.with_client(story)


def test_a_machine_stands_still(cluster: Cluster, network: Network) -> None:
    leader = cluster.elected()

    def story(client: Client) -> None:
        works(client)
        network.pause(cluster.brokers[leader])
        works(client)
        network.resume(cluster.brokers[leader])
        works(client)

    cluster.with_client(story)


def test_a_leader_that_hears_nobody_is_replaced(cluster: Cluster, network: Network) -> None:
    """The others hear it all the time."""
    leader = cluster.elected()
    others = [host for name, host in cluster.brokers.items() if name != leader]
    cluster.brokers[leader].deafen(*others)
    assert cluster.elected(without=leader)
    cluster.with_client(works)
    cluster.brokers[leader].listen(*others)


def test_a_broker_is_lost_and_comes_back_under_another_address(cluster: Cluster) -> None:
    before = cluster.brokers["broker2"].address
    cluster.lose("broker2")
    cluster.with_client(works)
    cluster.eventually("it is missed", lambda: may_lose(cluster) == 0)
    assert cluster.replace("broker2").address != before
    cluster.eventually("it follows", lambda: cluster.is_ready("broker2"))
    cluster.with_client(works)
    cluster.eventually("all are there", lambda: may_lose(cluster) == 1)
