"""A relayed request gets a response when a connection between the follower and the leader breaks repeatedly."""

import pytest

from tests.simulation.cluster.scripting import ScriptClient, leader_and_followers, started
from tq.errors import BrokerUnavailable
from tq.sim.cluster import SimCluster

pytestmark = pytest.mark.usefixtures("quiet")


def flap(cluster: SimCluster, sender: str, receiver: str, delay_ms: int) -> None:
    """Reset the sender's connection, and again ``delay_ms`` after it regards the next one as open."""

    def reset() -> None:
        for connection in cluster.network.connections():
            if (connection.caller, connection.listener) == (sender, receiver):
                cluster.network.lose(connection)
                cluster.network.reset(cluster.now_ms, connection)

    host = cluster.hosts[sender]
    reset()
    cluster.run_until(lambda: receiver not in host.reachable, 1_000, "the first reset")
    cluster.run_until(lambda: receiver in host.reachable, 1_000, "the new connection")
    cluster.run(delay_ms)
    reset()


@pytest.mark.parametrize("delay_ms", [0, 1, 5])
@pytest.mark.parametrize("is_from_leader", [True, False], ids=["responses", "requests"])
def test_waiting_claim_fails_and_can_be_repeated(is_from_leader, delay_ms):
    cluster = started()
    leader, follower, _ = leader_and_followers(cluster)
    worker = ScriptClient(cluster, follower)
    session = worker.register()
    rid = worker.ask_claim(session, wait_ms=20_000)
    cluster.run(1_500)
    worker.beat(session)
    flap(cluster, *((leader, follower) if is_from_leader else (follower, leader)), delay_ms)
    cluster.run(1_000)
    assert cluster.elect() == leader
    assert worker.has(rid)
    with pytest.raises(BrokerUnavailable):
        worker.answer(rid)
    assert cluster.broker(leader).remote_nodes.relay.statistics()["incoming"] == 0
    ScriptClient(cluster, leader).submit(1)
    assert len(worker.claim(session, seq=2)) == 1
