"""Explanations that depend on what only the leader knows."""

from tests.simulation.cluster.scripting import ScriptClient, leader_and_followers, started
from tests.unit.broker.rig import task_id
from tq.protocol import messages as m


def explain(client, worker):
    return client.call(m.ExplainTask, task_id(1), min_index=worker.last_index).facts


def test_every_node_reports_a_worker_that_drains_by_itself():
    cluster = started()
    nodes = leader_and_followers(cluster)
    worker = ScriptClient(cluster, nodes[0])
    worker.submit(1)
    session = worker.register()
    clients = [ScriptClient(cluster, node) for node in nodes]
    assert [explain(client, worker)["has_worker"] for client in clients] == [True] * 3
    worker.call(m.Heartbeat, session, [], {"draining": 1})
    for client in clients:
        facts = explain(client, worker)
        assert (facts["has_worker"], len(facts["draining_workers"])) == (False, 1)


def test_follower_without_a_leader_explains_from_its_own_state():
    cluster = started()
    leader, survivor, other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, survivor)
    worker.submit(1)
    worker.call(m.DrainWorker, worker.register().hex())
    client = ScriptClient(cluster, survivor)
    client.call(m.GetTask, task_id(1), min_index=worker.last_index)
    cluster.kill(leader)
    cluster.kill(other)
    cluster.run(5_000)
    assert len(explain(client, worker)["draining_workers"]) == 1
