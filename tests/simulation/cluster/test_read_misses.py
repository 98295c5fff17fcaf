"""A node confirms with the leader before it reports an object as unknown."""

import pytest

from tests.simulation.cluster.scripting import ScriptClient, leader_and_followers, task_id
from tq.errors import BrokerUnavailable, NotFound
from tq.model.task_spec import Spec, encode
from tq.model.workflow_parts import PartRole, WorkflowBatch
from tq.protocol import messages as m
from tq.sim.cluster import SimCluster

UNKNOWN = task_id(99)
MISSES = [
    (m.GetTask, {"id": UNKNOWN}),
    (m.WaitTask, {"id": UNKNOWN, "wait_ms": 10}),
    (m.ExplainTask, {"id": UNKNOWN}),
    (m.GroupMembers, {"id": UNKNOWN}),
    (m.GetValues, {"id": UNKNOWN}),
    (m.GetWorkflow, {"id": UNKNOWN}),
    (m.Jobs, {"id": UNKNOWN}),
    (m.Limits, {"name": "unknown"}),
    (m.Crons, {"name": "unknown"}),
    (m.Queues, {"name": "unknown"}),
]


@pytest.fixture
def cluster():
    cluster = SimCluster(1)
    cluster.start_all()
    return cluster


def miss(client, rid):
    with pytest.raises(NotFound) as caught:
        client.answer(rid)
    return caught.value.detail


def test_lagging_follower_finds_an_acknowledged_task(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    writer, reader = ScriptClient(cluster, leader), ScriptClient(cluster, follower)
    cluster.network.cut(leader, follower)
    assert writer.submit(1).index > cluster.broker(follower).applied_index
    task, states = reader.ask(m.GetTask, task_id(1)), reader.ask(m.GetStates, [task_id(1), UNKNOWN])
    cluster.run(20)
    cluster.network.heal()
    assert reader.answer(task).task["state"] == "pending"
    assert reader.answer(states).states == ["pending", None]
    assert miss(reader, reader.ask(m.GetTask, UNKNOWN)) == {"purged": False}


@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
def test_partitioned_node_serves_known_tasks_and_marks_its_misses(cluster, position):
    node = leader_and_followers(cluster)[position]
    client = ScriptClient(cluster, node)
    client.submit(1)
    cluster.run(200)
    cluster.network.isolate(node, set(cluster.hosts) - {node})
    requests = [client.ask(kind, **fields) for kind, fields in MISSES]
    assert client.state(1) == "pending"
    assert not any(map(client.has, requests))
    assert all(miss(client, rid)["unconfirmed"] for rid in requests)
    assert client.call(m.GetStates, [UNKNOWN]).states == [None]


def test_miss_is_confirmed_by_the_next_leader(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    client = ScriptClient(cluster, follower)
    rid = client.ask(m.GetTask, UNKNOWN)
    cluster.kill(leader)
    assert miss(client, rid) == {"purged": False}


def test_abandoned_read_gets_one_response(cluster):
    leader, follower, _ = leader_and_followers(cluster)
    client = ScriptClient(cluster, follower)
    cluster.network.cut(leader, follower)
    rid = client.ask(m.WaitTask, UNKNOWN, 10_000)
    client.call(m.GiveUp, rid)
    cluster.network.heal()
    cluster.run(2_000)
    with pytest.raises(BrokerUnavailable):
        client.answer(rid)


@pytest.mark.parametrize("replicated", [0, 1], ids=["no request", "the last step"])
def test_lagging_follower_finds_an_acknowledged_workflow(cluster, replicated):
    leader, follower, _ = leader_and_followers(cluster)
    writer, reader = ScriptClient(cluster, leader), ScriptClient(cluster, follower)
    roles = [int(PartRole.STEP), int(PartRole.ERROR_HANDLER)]
    for number, role in enumerate(roles):
        cluster.run(200)
        if number == replicated:
            cluster.network.cut(leader, follower)
        batch = WorkflowBatch(task_id(1), number, [[0, role]], is_last=number == 1, owner=None)
        writer.call(m.SubmitTask, [encode(Spec(task_id(1 + number), "t", b""))], True, None, None, None, list(batch))
    rid = reader.ask(m.GetWorkflow, task_id(1))
    cluster.run(20)
    cluster.network.heal()
    assert reader.answer(rid).roles == roles
