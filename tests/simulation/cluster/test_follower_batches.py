"""Followers work in batches, unless clients are reading from them."""

import pytest

from tests.simulation.cluster.scripting import ScriptClient, leader_and_followers, started, task_id
from tq.protocol import messages as m


@pytest.mark.parametrize("has_client", [False, True])
def test_only_followers_without_clients_collect_committed_entries(has_client):
    cluster = started()
    leader, *followers = leader_and_followers(cluster)
    writer, collected = ScriptClient(cluster, leader), set()
    for name in followers if has_client else ():
        ScriptClient(cluster, name)
    brokers = list(map(cluster.broker, followers))
    for number in range(60):
        writer.submit(number)
        collected |= {broker.node.commit_queue.commit_index - broker.applied_index for broker in brokers}
    assert max(collected) in ([0] if has_client else range(2, 8))
    cluster.run(150)
    assert [broker.applied_index for broker in brokers] == [writer.last_index] * 2


def test_leader_is_notified_while_a_client_waits_on_a_follower():
    cluster = started()
    leader, follower, _ = leader_and_followers(cluster)
    ScriptClient(cluster, leader).submit(1)
    reader, node = ScriptClient(cluster, follower), cluster.broker(leader).node
    cluster.run(200)
    assert not node.has_peer_with_clients
    reader.ask(m.WaitTask, task_id(1), 7_000)
    for duration_ms, has_clients in ((20, True), (6_500, True), (6_000, False)):
        cluster.run(duration_ms)
        assert node.has_peer_with_clients == has_clients
