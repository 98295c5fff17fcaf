"""Claims get their tasks when a commit takes longer than a client waits before it moves to the leader."""

import pytest

from tests.simulation.cluster.scripting import ScriptClient, leader_and_followers
from tests.unit.broker.rig import task
from tq import limits
from tq.client.core import CLAIM_RECALL_MS
from tq.protocol import messages as m
from tq.protocol.peer import UNUSED_CLAIM_SEQ
from tq.sim.cluster import SimCluster

SYNC_MS = CLAIM_RECALL_MS + 30
LONG_WAIT_MS = 10_000


@pytest.fixture
def cluster():
    cluster = SimCluster(1)
    for host in cluster.hosts.values():
        host.sync_ms = (1, 1)
    cluster.start_all()
    cluster.elect()
    cluster.run(500)
    for host in cluster.hosts.values():
        host.sync_ms = (SYNC_MS, SYNC_MS)
    return cluster


def recall(client, claim, session):
    client.ask(m.GiveUp, claim, [session, UNUSED_CLAIM_SEQ])


def test_recall_lets_a_proposed_claim_deliver_its_task(cluster):
    _leader, follower, _other = leader_and_followers(cluster)
    client = ScriptClient(cluster, follower)
    client.submit(1)
    session = client.register()
    claim = client.ask_claim(session, wait_ms=300)
    cluster.run(CLAIM_RECALL_MS)
    assert not client.has(claim)
    recall(client, claim, session)
    assert len(client.answer(claim).grants) == 1
    cluster.run(2 * SYNC_MS)
    assert client.state(1) == "running"


def test_recalled_claim_that_loses_its_task_does_not_wait_again(cluster):
    client = ScriptClient(cluster, cluster.elect())
    client.submit(1)
    winner, loser = client.register(1), client.register(2)
    client.ask_claim(winner)
    claim = client.ask_claim(loser, wait_ms=LONG_WAIT_MS)
    recall(client, claim, loser)
    assert client.answer(claim, within_ms=4 * SYNC_MS).grants == []


def test_claim_gets_a_task_that_becomes_ready_later_in_its_own_entry(cluster):
    client = ScriptClient(cluster, cluster.elect())
    client.submit(1)
    winner, loser = client.register(1), client.register(2)
    first, second = client.ask_claim(winner), client.ask_claim(loser, wait_ms=LONG_WAIT_MS)
    submission = client.ask(m.SubmitTask, [task(2)])
    assert client.answer(first).index == client.answer(submission).index
    assert len(client.answer(second).grants) == 1


def test_claim_of_a_full_session_ends_without_waiting(cluster, monkeypatch):
    monkeypatch.setattr(limits, "SESSION_TASKS_MAX", 1)
    client = ScriptClient(cluster, cluster.elect())
    client.submit(1, 2)
    session = client.register()
    assert len(client.claim(session)) == 1
    assert client.answer(client.ask_claim(session, seq=2, wait_ms=LONG_WAIT_MS), within_ms=4 * SYNC_MS).grants == []
