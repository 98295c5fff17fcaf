"""Scripted tests of what clients and workers observe during leader changes, network faults and clock errors.

The three brokers are real. Only disks, clocks, sockets and time are simulated (see ``tq/sim/cluster.py``), and all
cluster checkers are active.
"""

from contextlib import suppress
from typing import Any

import pytest

from tests.simulation.cluster.scripting import (
    ScriptClient,
    _quiet,  # noqa: F401
    assert_replicas_equal,
    elect_among,
    leader_and_followers,
    lose_power_at_every_step,
    started,
)
from tests.unit.broker.rig import cancelled, complete, id_of, task, task_id
from tq import limits
from tq.errors import BrokerUnavailable, NotLeader
from tq.model.enums import SubmitOutcome
from tq.protocol import messages as m
from tq.protocol.connection import State
from tq.protocol.peer import LEADER, MOVES, UNUSED_CLAIM_SEQ
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.cluster import LEASES, SimCluster
from tq.sim.disk import SimDisk
from tq.sim.host import ELECTION_MS, HEARTBEAT_MS, SyncedEntries

FAIL_OVER_MS = 3 * ELECTION_MS[1]
HOUR_MS = 3_600_000


# ---- the group ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 3, 5])
def test_any_node_serves_all_requests(size):
    cluster = started(size=size)
    for number, name in enumerate(cluster.hosts):
        script_client = ScriptClient(cluster, name)
        script_client.submit(number)
        session = script_client.register(number)
        (grant,) = script_client.claim(session)
        assert script_client.report(session, complete(grant)) == [0]
        for other in cluster.hosts:
            assert ScriptClient(cluster, other).state(number, linearizable=True) == "completed"
    assert_replicas_equal(cluster)


def test_cluster_forms_despite_power_loss_at_each_step():
    """Each restart loses power at the next write, until the cluster has formed."""
    cluster = SimCluster(3)
    lose_power_at_every_step(cluster, 12)
    cluster.heal()
    cluster.elect()
    assert len({host.identity.cluster_id for host in cluster.hosts.values() if host.identity}) == 1
    ScriptClient(cluster, "n1").submit(1)
    assert_replicas_equal(cluster)


def test_node_with_lost_disk_is_not_admitted():
    cluster = started()
    _leader, follower, _other = leader_and_followers(cluster)
    cluster.kill(follower)
    host = cluster.hosts[follower]
    host.disk = SimDisk()
    host.synced_entries = SyncedEntries()
    assert cluster.start(follower)
    cluster.run(3_000)
    assert host.broker is None, "it votes again under its old name"
    assert host.peers is not None
    assert "cannot rejoin the cluster, because its data directory" in host.peers.refusals[0]
    ScriptClient(cluster, elect_among(cluster, follower)).submit(1)


# ---- leaders change ------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["kill", "power", "cut"])
def test_leader_change_causes_short_pause(how):
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    script_client.submit(1)
    duration_ms = fail(cluster, leader, how)
    assert duration_ms < FAIL_OVER_MS
    assert script_client.state(1) == "pending"
    script_client.submit(2)
    assert_replicas_equal(cluster)


@pytest.mark.parametrize(("election_ms", "heartbeat_ms"), [(ELECTION_MS, HEARTBEAT_MS), ((600, 1_200), 150)])
@pytest.mark.parametrize("seed", range(1, 6))
def test_exited_leader_is_replaced_before_election_timeout(seed, election_ms, heartbeat_ms):
    cluster = SimCluster(seed)
    for host in cluster.hosts.values():
        host.election_ms, host.heartbeat_ms = election_ms, heartbeat_ms
    cluster.start_all()
    cluster.elect()
    cluster.run(1_500)  # A connection that has lasted this long reconnects immediately
    leader, follower, _other = leader_and_followers(cluster)
    term = cluster.broker(leader).node.term
    assert fail(cluster, leader, "kill") < election_ms[0] / 3
    assert cluster.broker(follower).node.term == term + 1
    assert_replicas_equal(cluster)


@pytest.mark.parametrize("seed", range(1, 6))
def test_request_without_leader_is_held_then_processed(seed):
    """The client does not have to retry, because the request is held until the new leader is ready."""
    cluster = started(seed)
    cluster.run(1_500)
    leader, follower, other = leader_and_followers(cluster)
    clients = [ScriptClient(cluster, follower), ScriptClient(cluster, other)]
    cluster.kill(leader)
    cluster.run_until(lambda: cluster.broker(follower).node.leader_id is None, 1_000, "it knows that nobody leads")
    request_ids = [script_client.ask(m.SubmitTask, [task(number)]) for number, script_client in enumerate(clients)]
    for script_client, rid in zip(clients, request_ids, strict=True):
        assert script_client.answer(rid, ELECTION_MS[0]).items == [0]
    assert_replicas_equal(cluster)


def test_held_request_is_rejected_if_no_leader_is_elected():
    cluster = started()
    cluster.run(1_500)
    leader, follower, other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    cluster.kill(leader)
    cluster.kill(other)
    cluster.run_until(lambda: cluster.broker(follower).node.leader_id is None, 1_000, "it knows that nobody leads")
    rid = script_client.ask(m.SubmitTask, [task(1)])
    with pytest.raises(NotLeader):
        script_client.answer(rid, 1_100)
    started_ms = cluster.now_ms
    with pytest.raises(NotLeader):
        script_client.submit(1)
    assert cluster.now_ms - started_ms < 20, "by now it does not hope any more"
    assert_replicas_equal(cluster)


def test_repeated_connection_resets_do_not_change_leader():
    """All connections are reset together, as by a router that loses its state, and each reconnects."""
    cluster = started()
    leader, _follower, _other = leader_and_followers(cluster)
    term = cluster.broker(leader).node.term
    for _ in range(20):
        cluster.run(1_100)
        for wire in cluster.network.connections():
            cluster.network.reset(cluster.now_ms, wire)
    assert {cluster.broker(name).node.term for name in cluster.hosts} == {term}
    assert_replicas_equal(cluster)


@pytest.mark.parametrize("seed", range(1, 6))
def test_stopping_follower_relays_pending_responses(seed):
    """Otherwise its clients would receive an unknown outcome."""
    cluster = started(seed)
    _leader, follower, _other = leader_and_followers(cluster)
    script_client, worker = ScriptClient(cluster, follower), ScriptClient(cluster, follower)
    parked = worker.ask_claim(worker.register(), wait_ms=30_000)
    cluster.network.delay_ms = (20, 60)
    request_ids = [script_client.ask(m.SubmitTask, [task(number, queue="other")]) for number in range(20)]
    cluster.run(5)
    started_ms = cluster.now_ms
    cluster.stop(follower)
    assert [script_client.client.answers[rid].TYPE for rid in request_ids] == [m.SubmitReply.TYPE] * 20
    assert cluster.now_ms - started_ms < 1_000, "it does not wait for the claim that is parked"
    assert not worker.has(parked)
    assert_replicas_equal(cluster)


@pytest.mark.parametrize("how", ["kill", "power"])
@pytest.mark.parametrize("seed", range(1, 6))
def test_restarted_node_accepts_requests_immediately(seed, how):
    """The peers have backed off to one attempt a second. A connection from the node ends that backoff."""
    cluster = started(seed)
    leader, follower, _other = leader_and_followers(cluster)
    (cluster.kill if how == "kill" else cluster.lose_power)(follower)
    cluster.run(7_000 + 100 * seed)
    assert follower not in cluster.hosts[leader].reachable
    assert cluster.start(follower)
    cluster.run(3 * HEARTBEAT_MS)  # Wait until it is connected in both directions and has found the leader
    ScriptClient(cluster, follower).submit(1)
    assert_replicas_equal(cluster)


def fail(cluster: SimCluster, leader: str, how: str) -> int:
    """Make the leader fail, and return the milliseconds until another node is the leader."""
    if how == "kill":
        cluster.kill(leader)
    elif how == "power":
        cluster.lose_power(leader)
    elif how == "pause":
        cluster.hosts[leader].is_paused = True
    else:
        cluster.network.isolate(leader, cluster.hosts)

    def has_new_leader() -> bool:
        new = cluster.leader()
        others = [host for host in cluster.live() if host.name != leader]
        return new not in (None, leader) and all(host.node and host.node.leader_id == new for host in others)

    return cluster.run_until(has_new_leader, 10_000, "a new leader")


@pytest.mark.parametrize("how", ["kill", "pause", "cut"])
def test_waiting_claim_at_follower_continues_with_new_leader(how):
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, follower)
    session = worker.register()
    parked = worker.ask_claim(session, 1, wait_ms=30_000)
    cluster.run(200)
    assert not worker.has(parked)
    fail(cluster, leader, how)
    with pytest.raises((BrokerUnavailable, NotLeader)):
        worker.answer(parked)
    again = worker.ask_claim(session, 1, wait_ms=30_000)
    cluster.run(100)
    worker.submit(1)
    (grant,) = worker.answer(again).grants
    assert id_of(grant) == task_id(1)
    assert worker.report(session, complete(grant)) == [0]
    assert_replicas_equal(cluster)


@pytest.mark.parametrize("wait_ms", [0, 50])
def test_partitioned_leader_does_not_return_empty_claim(wait_ms):
    """The other nodes may have accepted tasks since the partition began."""
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, leader)
    session = worker.register()
    assert worker.claim(session, 1) == []
    cluster.network.isolate(leader, cluster.hosts)
    claim = worker.ask_claim(session, 2, wait_ms=wait_ms)
    cluster.run(100)
    assert not worker.has(claim)
    with pytest.raises(NotLeader):
        worker.answer(claim)
    cluster.run_until(lambda: cluster.leader() not in (None, leader), 5_000, "another one leads")
    new = ScriptClient(cluster, follower)
    new.submit(1)
    assert len(new.claim(session, 2)) == 1
    assert_replicas_equal(cluster)


def test_waiting_claim_at_old_leader_is_redirected():
    cluster = started()
    leader, _follower, _other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, leader)
    session = worker.register()
    parked = worker.ask_claim(session, 1, wait_ms=30_000)
    cluster.run(100)
    cluster.network.isolate(leader, cluster.hosts)
    with pytest.raises(NotLeader):
        worker.answer(parked)
    cluster.network.heal()
    cluster.run_until(lambda: cluster.broker(leader).node.leader_id not in (None, leader), 5_000, "it follows")
    cluster.elect()
    assert worker.claim(session, 1) == []  # The claim is relayed to the new leader
    assert_replicas_equal(cluster)


def test_in_flight_submission_is_unknown_and_safe_to_resend():
    """The leader is partitioned with the entry, so the other nodes' logs decide the outcome."""
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    at_leader, at_follower = ScriptClient(cluster, leader), ScriptClient(cluster, follower)
    cluster.network.isolate(leader, cluster.hosts)
    direct = at_leader.ask(m.SubmitTask, [task(1)])
    relayed = at_follower.ask(m.SubmitTask, [task(2)])
    cluster.run(10)
    for script_client, rid in ((at_leader, direct), (at_follower, relayed)):
        with pytest.raises((BrokerUnavailable, NotLeader)):
            script_client.answer(rid, FAIL_OVER_MS * 4)
    cluster.network.heal()
    cluster.elect()
    assert at_follower.submit(1, 2).items == [0, 0]
    assert [item[0] for item in at_follower.submit(1, 2).items] == [1, 1]
    assert_replicas_equal(cluster)


def test_overwritten_submission_has_unknown_outcome():
    """The old leader pauses with the entry in flight, and resumes to find another entry at that index."""
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    old = ScriptClient(cluster, leader)
    cluster.network.isolate(leader, cluster.hosts)
    rid = old.ask(m.SubmitTask, [task(1)])
    cluster.run(2)
    cluster.hosts[leader].is_paused = True
    assert elect_among(cluster, leader) != leader
    cluster.network.heal()
    cluster.run(1_000)
    cluster.elect()
    ScriptClient(cluster, follower).submit(2)
    cluster.hosts[leader].is_paused = False
    with pytest.raises(BrokerUnavailable):
        old.answer(rid)
    cluster.elect()
    assert ScriptClient(cluster, follower).submit(1).items == [0]
    assert_replicas_equal(cluster)


def test_resent_committed_submission_is_duplicate():
    """The leader dies after replicating the entry but before responding."""
    cluster = started()
    leader, follower, other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    last = cluster.committed.last_index
    rid = script_client.ask(m.SubmitTask, [task(1)])
    followers = [cluster.broker(name).node for name in (follower, other)]
    cluster.run_until(lambda: any(node.journal.durable_index > last for node in followers), 1_000, "one of them has it")
    cluster.hosts[leader].is_paused = True  # The second copy is in flight, and the leader receives no acknowledgement
    cluster.run_until(lambda: all(node.journal.durable_index > last for node in followers), 1_000, "both have it")
    assert cluster.committed.last_index == last
    cluster.kill(leader)
    with pytest.raises(BrokerUnavailable):
        script_client.answer(rid)
    cluster.elect()
    assert [item[0] for item in script_client.submit(1).items] == [1]
    assert_replicas_equal(cluster)


def test_follower_leaves_decisions_to_leader():
    """Without a leader or quorum, a request fails promptly with NOT_LEADER and has no effect."""
    cluster = started()
    leader, follower, other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    cluster.kill(leader)
    cluster.kill(other)
    cluster.run(2_000)
    for kind, fields in (
        (m.SubmitTask, ([task(1)],)),
        (m.CancelTask, ([task_id(1)], 0)),
        (m.GetTask, (task_id(1), 0, 0, True)),
        (m.ClaimTask, (b"session000000001", 1, [], 1, 0)),
        (m.Workers, ()),
    ):
        with pytest.raises(NotLeader):
            script_client.answer(script_client.ask(kind, *fields))  # type: ignore[arg-type]
    assert_replicas_equal(cluster)


# ---- queues --------------------------------------------------------------------------------------------


def test_pause_through_follower_survives_leader_change():
    cluster = started()
    leader, follower, other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    settings = script_client.call(m.SetQueue, b"a" * 16, "default", {"paused": True, "max_length": 1}, "ana").settings
    script_client.submit(1)
    cluster.kill(leader)
    cluster.elect()
    assert script_client.call(m.SetQueue, b"a" * 16, "default", {"paused": False}, "ben").settings == settings, (
        "the same operation"
    )
    assert ScriptClient(cluster, other).call(m.Queues, script_client.last_index).queues[0]["settings"] == settings
    session = script_client.register()
    waiting = script_client.ask_claim(session, 1, 1, 20_000)
    assert script_client.submit(2).items[0][0] == SubmitOutcome.QUEUE_FULL
    cluster.run(500)
    assert not script_client.has(waiting)
    ScriptClient(cluster, other).call(m.SetQueue, b"b" * 16, "default", {"paused": False}, "ben")
    (grant,) = script_client.answer(waiting).grants
    assert bytes(grant[0][2:18]) == task_id(1)
    assert_replicas_equal(cluster)


# ---- reads ---------------------------------------------------------------------------------------------


def test_partitioned_leader_serves_no_linearizable_read():
    """The node still considers itself the leader, but its response would be stale."""
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    old, new = ScriptClient(cluster, leader), ScriptClient(cluster, follower)
    new.submit(1)
    cluster.network.isolate(leader, cluster.hosts)
    linear = old.ask(m.GetTask, task_id(1), 0, 0, True)
    assert old.state(1) == "pending"
    assert not old.has(linear)
    cluster.run_until(lambda: cluster.leader() not in (None, leader), 5_000, "another one leads")
    cluster.run(100)
    new.call(m.CancelTask, [task_id(1)], 0)
    with pytest.raises(NotLeader):
        old.answer(linear)
    assert new.state(1, linearizable=True) == "cancelled"
    assert_replicas_equal(cluster)


def test_leader_serves_linearizable_reads_after_network_delay():
    cluster = started()
    leader, _follower, _other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, leader)
    script_client.submit(1)
    cluster.network.isolate(leader, cluster.hosts)
    linear = script_client.ask(m.GetTask, task_id(1), 0, 0, True)
    cluster.run(50)
    assert not script_client.has(linear)
    cluster.network.heal()
    assert script_client.answer(linear).task["state"] == "pending"


def test_a_follower_waits_for_the_index_that_a_client_has_seen():
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    writer, reader = ScriptClient(cluster, leader), ScriptClient(cluster, follower)
    cluster.network.isolate(follower, cluster.hosts)
    index = writer.submit(1).index
    waiting = [
        reader.ask(m.GetTask, task_id(1), 0, index),
        reader.ask(m.WaitTask, task_id(1), 0, 0, index),
        reader.ask(m.ListTasks, {}, 10, None, index),
        reader.ask(m.Queues, index),
    ]
    cluster.run(150)
    assert not any(reader.has(rid) for rid in waiting)
    cluster.network.heal()
    for rid in waiting:
        assert reader.answer(rid).index >= index


def test_wait_at_follower_returns_when_task_finishes():
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    worker, reader = ScriptClient(cluster, leader), ScriptClient(cluster, follower)
    index = worker.submit(1).index
    waiting = reader.ask(m.WaitTask, task_id(1), 30_000, 0, index)
    session = worker.register()
    (grant,) = worker.claim(session)
    assert not reader.has(waiting)
    worker.report(session, complete(grant))
    assert reader.answer(waiting).ended


def test_subscription_resumes_on_lagging_node():
    """The subscriber moves from a node that had applied more, and sees no duplicate or missing event."""
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    first, second = ScriptClient(cluster, leader), ScriptClient(cluster, follower)
    first.call(m.Subscribe)
    cluster.network.isolate(follower, cluster.hosts)
    for number in range(5):
        first.submit(number)
    received = [row for push in first.client.pushes for row in push.events]  # type: ignore[attr-defined]
    assert second.call(m.Subscribe, None, received[-1][:2]).complete
    cluster.network.heal()
    first.submit(5)
    cluster.run(500)
    more = [row for push in second.client.pushes for row in push.events]  # type: ignore[attr-defined]
    assert [row[3] for row in more if row[2] == 0] == [task_id(5)]


def test_snapshot_installation_notifies_waiters_and_subscribers():
    """The skipped entries are never applied on this node, so waits end and subscribers are notified of a gap."""
    cluster = SimCluster(1)
    for host in cluster.hosts.values():
        host.segment_bytes, host.keep_bytes = 2_000, 0
    cluster.start_all()
    leader, follower, _other = leader_and_followers(cluster)
    writer, reader = ScriptClient(cluster, leader), ScriptClient(cluster, follower)
    index = writer.submit(1).index
    session = writer.register()
    (grant,) = writer.claim(session)
    reader.call(m.Subscribe)
    reader.call(m.GetTask, task_id(1), 0, index)
    ends = reader.ask(m.WaitTask, task_id(1), 30_000, 0)
    cluster.network.isolate(follower, cluster.hosts)
    writer.report(session, complete(grant))
    for number in range(2, 40):
        index = writer.call(m.SubmitTask, [task(number, payload=bytes(500))]).index
        cluster.run(20)
    read = reader.ask(m.GetTask, task_id(39), 0, index)
    cluster.run(6_000)  # The connections time out, and their in-flight data is lost
    assert not reader.has(read)
    cluster.network.heal()
    assert reader.answer(read).index >= index
    assert reader.answer(ends).ended
    assert cluster.installations == 1
    assert reader.client.pushes[-1].last  # type: ignore[attr-defined]
    assert not reader.call(m.Subscribe, None, [3, 0]).complete
    assert_replicas_equal(cluster)


def test_subscriber_on_catching_up_node_receives_new_events():
    """Events from the node's downtime are not delivered, although the node only applies them now."""
    cluster = SimCluster(1)
    cluster.start_all()
    leader, follower, _other = leader_and_followers(cluster)
    writer = ScriptClient(cluster, leader)
    cluster.network.isolate(follower, cluster.hosts)
    for number in range(1, 30):
        writer.submit(number, payload=bytes(100_000))
    cluster.run(6_000)
    cluster.network.heal()
    behind = cluster.broker(follower)
    cluster.run_until(
        lambda: (behind.node.leader_commit or 0) > behind.applied_index, 5_000, "it hears how far others are"
    )
    listener = ScriptClient(cluster, follower)
    assert behind.applied_index < writer.last_index, "it has caught up already: nothing is tried here"
    listener.call(m.Subscribe)
    index = writer.submit(30).index
    listener.call(m.GetTask, task_id(30), 0, index)
    received = {bytes(row[3]) for push in listener.client.pushes for row in push.events}
    assert received == {task_id(30)}


def test_node_is_ready_after_catching_up():
    """The node finds the leader much earlier, but a rolling restart must wait until it has caught up."""
    cluster = SimCluster(1)
    for host in cluster.hosts.values():
        host.segment_bytes, host.keep_bytes = 2_000, 0
    cluster.start_all()
    leader, follower, _other = leader_and_followers(cluster)
    cluster.run_until(lambda: all(cluster.broker(name).is_ready for name in cluster.hosts), 2_000, "all are ready")
    writer = ScriptClient(cluster, leader)
    cluster.network.isolate(follower, cluster.hosts)
    for number in range(1, 20):  # Few entries, but each could hold a thousand tasks
        writer.submit(number, payload=bytes(500))
    cluster.run(6_000)
    assert not cluster.broker(follower).is_ready
    cluster.hosts[follower].disk.fill_after(5_000)  # The snapshot does not fit, so the node keeps lagging
    cluster.network.heal()
    cluster.run_until(lambda: cluster.broker(follower).node.leader_id == leader, 5_000, "it knows its leader")
    for _ in range(20):
        cluster.run(100)
        assert not cluster.broker(follower).is_ready
    assert cluster.broker(leader).is_ready
    cluster.hosts[follower].disk.clear_faults()
    cluster.run_until(lambda: cluster.broker(follower).is_ready, 5_000, "it is ready")
    assert cluster.broker(follower).applied_index >= writer.last_index


def test_starting_node_is_not_ready_until_it_has_accepted_tasks():
    """This holds with the same leader, and with a new leader that has yet to learn the commit index."""
    cluster = SimCluster(1)
    cluster.start_all()
    leader, follower, _other = leader_and_followers(cluster)
    writer = ScriptClient(cluster, leader)
    cluster.kill(follower)
    for number in range(1, 4):
        writer.submit(number, payload=bytes(100_000))

    def is_ready(name: str) -> bool:
        broker = cluster.hosts[name].broker
        if broker is None or not broker.is_ready:
            return False
        assert broker.applied_index >= writer.last_index
        return True

    cluster.start(follower)
    cluster.run_until(lambda: is_ready(follower), 5_000, "the one that was away is ready")
    for name in cluster.hosts:
        cluster.kill(name)
    cluster.start_all()
    cluster.run_until(lambda: all(is_ready(name) for name in cluster.hosts), 10_000, "all are ready")


def test_node_without_space_for_snapshot_reports_it_and_serves_reads():
    cluster = SimCluster(1)
    for host in cluster.hosts.values():
        host.segment_bytes, host.keep_bytes = 2_000, 0
    cluster.start_all()
    leader, follower, _other = leader_and_followers(cluster)
    writer, reader = ScriptClient(cluster, leader), ScriptClient(cluster, follower)
    index = writer.submit(1).index
    reader.call(m.GetTask, task_id(1), 0, index)
    cluster.network.isolate(follower, cluster.hosts)
    for number in range(2, 40):
        writer.submit(number, payload=bytes(500))
        cluster.run(20)
    cluster.run(6_000)
    cluster.hosts[follower].disk.fill_after(10_000)
    cluster.network.heal()
    cluster.elect()

    def shown() -> dict[str, Any]:
        nodes = writer.call(m.ClusterStatus).status["nodes"]
        return {node["id"]: node for node in nodes}[follower]

    cluster.run_until(
        lambda: cluster.broker(follower).node.incoming_snapshot.rejection is not None, 5_000, "it is sent one"
    )
    assert "are free" in shown()["snapshot_refused"]
    assert shown()["snapshot"].startswith("receives: 0 of")
    assert ScriptClient(cluster, follower).state(1) == "pending"
    ScriptClient(cluster, follower).submit(50)  # The submission is relayed to the leader
    assert cluster.installations == 0
    cluster.hosts[follower].disk.clear_faults()
    assert_replicas_equal(cluster)
    assert cluster.installations == 1
    assert shown()["snapshot_refused"] is None


# ---- leases and cancellation ----------------------------------------------------------------------------


def test_a_new_leader_gives_each_lease_one_full_term():
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, follower)
    session = worker.register()
    worker.submit(1)
    assert len(worker.claim(session)) == 1
    cluster.run(LEASES.lease_ms - 600)  # The worker sends no heartbeats
    fail(cluster, leader, "kill")
    started_ms = cluster.now_ms
    cluster.run(LEASES.lease_ms - 200)
    assert worker.state(1) == "running"
    cluster.run_until(lambda: worker.state(1) == "pending", 2_000, "the lease has run out")
    assert cluster.now_ms - started_ms >= LEASES.lease_ms
    assert_replicas_equal(cluster)


def test_live_worker_keeps_lease_across_leader_changes():
    cluster = started()
    worker = ScriptClient(cluster, cluster.followers()[0])
    session = worker.register()
    worker.submit(1)
    (grant,) = worker.claim(session)
    home = worker.client.node
    for round_ in range(3):
        leader = cluster.elect()
        if leader == home:
            cluster.run(LEASES.heartbeat_ms)
            worker.beat(session, grant)
            continue
        fail(cluster, leader, ("kill", "power", "kill")[round_])
        for _ in range(3):
            cluster.run(LEASES.heartbeat_ms)
            assert worker.beat(session, grant).lost == []
        cluster.start(leader)
        cluster.run(500)
    assert worker.report(session, complete(grant)) == [0]
    shown = worker.call(m.GetTask, task_id(1)).task
    assert (shown["state"], shown["crashes"], shown["attempt"]) == ("completed", 0, 1)


@pytest.mark.parametrize("how", ["kill", "power"])
def test_checkpoint_survives_leader_change(how):
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, follower)
    session = worker.register()
    worker.submit(1)
    (grant,) = worker.claim(session)
    fence = grant[3]
    for number, data in ((1, b"one"), (2, b"two")):
        assert worker.call(m.Checkpoint, session, [[task_id(1), fence, number, data]]).items == [0]
    fail(cluster, leader, how)
    cluster.elect()
    late = {"min_index": worker.last_index}
    assert worker.call(m.GetTask, task_id(1), **late).task["checkpoint_bytes"] == 3
    # An older checkpoint arrives late over another route. Then the worker disappears.
    assert worker.call(m.Checkpoint, session, [[task_id(1), fence, 1, b"one"]]).items == [1]
    cluster.run_until(lambda: worker.state(1) == "pending", 2 * LEASES.lease_ms + 5_000, "the lease has run out")
    session = worker.register(2)
    ((*_rest, checkpoint),) = worker.claim(session)
    assert checkpoint == b"two"
    assert worker.call(m.Checkpoint, session, [[task_id(1), fence, 3, b"stale"]]).items == [[2, 3]]
    cluster.start(leader)
    assert_replicas_equal(cluster)


def test_progress_is_reported_again_to_new_leader():
    cluster = started()
    leader, follower, other = leader_and_followers(cluster)
    worker, reader = ScriptClient(cluster, follower), ScriptClient(cluster, other)
    session = worker.register()
    worker.submit(1)
    (grant,) = worker.claim(session)
    worker.call(m.Progress, session, [[task_id(1), grant[3], 3, 10, None]])
    here = reader.call(m.GetTask, task_id(1), min_index=worker.last_index).task
    assert (here["progress_known"], here["progress"]) == (False, None), "a follower says that it does not know"
    there = reader.call(m.GetTask, task_id(1), linearizable=True).task
    assert (there["progress_known"], there["progress"]["done"]) == (True, 3)
    assert "no worker" not in reader.call(m.ExplainTask, task_id(1), min_index=worker.last_index).why
    fail(cluster, leader, "kill")
    cluster.elect()

    def at_the_leader() -> Any:
        with suppress(BrokerUnavailable, NotLeader):
            return reader.call(m.GetTask, task_id(1), linearizable=True).task
        return None

    cluster.run_until(lambda: at_the_leader() is not None, FAIL_OVER_MS, "a read of the new leader")
    assert at_the_leader()["progress"] is None
    worker.call(m.Progress, session, [[task_id(1), grant[3], 4, 10, None]])
    assert at_the_leader()["progress"]["done"] == 4


def test_every_node_reports_worker_availability():
    cluster = started()
    leader, follower, other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, follower)
    clients = [worker, ScriptClient(cluster, other), ScriptClient(cluster, leader)]
    worker.submit(1)
    for script_client in clients:
        explanation = script_client.call(m.ExplainTask, task_id(1), min_index=worker.last_index)
        assert "no connected worker" in explanation.why
        assert explanation.facts["has_worker"] is False
    worker.register()
    for script_client in clients:
        explanation = script_client.call(m.ExplainTask, task_id(1), min_index=worker.last_index)
        assert "the next task" in explanation.why
        assert explanation.facts["has_worker"] is True


def test_cancellation_survives_leader_change():
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, follower)
    session = worker.register()
    worker.submit(1)
    (grant,) = worker.claim(session)
    cluster.hosts[leader].is_paused = False
    ScriptClient(cluster, leader).call(m.CancelTask, [task_id(1)], 60_000)
    fail(cluster, leader, "kill")
    cancel = worker.beat(session, grant).cancel
    assert [row[:2] for row in cancel] == [[task_id(1), grant[3]]]
    assert worker.report(session, cancelled(grant)) == [0]
    assert worker.state(1) == "cancelled"
    assert_replicas_equal(cluster)


def test_a_cancel_is_pushed_through_the_relay():
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, follower)
    session = worker.register()
    worker.submit(1)
    (grant,) = worker.claim(session)
    ScriptClient(cluster, leader).call(m.CancelTask, [task_id(1)], 60_000)
    cluster.run(50)
    (push,) = worker.client.pushes
    assert isinstance(push, m.CancelRunning)
    assert push.tasks[0][1] == grant[3]


# ---- the relay ----------------------------------------------------------------------------------------


def test_lost_relayed_reply_gives_unknown_outcome():
    """The return connection is reset with the reply in flight, while the forward connection survives."""
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    rid = script_client.ask(m.SubmitTask, [task(1)])
    last = cluster.committed.last_index
    cluster.network.cut(leader, follower)  # The reply stays buffered in this connection
    cluster.run_until(lambda: cluster.committed.last_index > last, 1_000, "it is committed")
    cluster.run(20)
    for wire in cluster.network.connections():
        if (wire.caller, wire.listener) == (leader, follower):
            cluster.network.lose(wire)
            cluster.network.reset(cluster.now_ms, wire)
    cluster.network.heal()
    with pytest.raises(BrokerUnavailable):
        script_client.answer(rid)
    cluster.run(500)  # The leader reconnects. An earlier repetition would lose its reply too.
    assert [item[0] for item in script_client.submit(1).items] == [1]
    assert_replicas_equal(cluster)


def test_unsendable_relayed_reply_is_resolved_after_reconnect():
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    cluster.network.cut(leader, follower)
    for wire in cluster.network.connections():
        if (wire.caller, wire.listener) == (leader, follower):
            cluster.network.reset(cluster.now_ms, wire)
    cluster.run_until(lambda: follower not in cluster.hosts[leader].reachable, 1_000, "the leader knows")
    last = cluster.committed.last_index
    rid = script_client.ask(m.SubmitTask, [task(1)])
    cluster.run_until(lambda: cluster.committed.last_index > last, 300, "it is committed")
    cluster.run(10)
    assert not script_client.has(rid)
    cluster.network.heal()
    with pytest.raises(BrokerUnavailable):
        script_client.answer(rid)
    assert_replicas_equal(cluster)


@pytest.mark.parametrize("way", ["there", "back"])
def test_long_dead_relay_route_is_abandoned(way):
    """No close or reset arrives, so only a timeout can detect the failure."""
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    script_client.submit(1)
    if way == "there":
        cluster.network.cut(follower, leader)
    else:
        cluster.network.cut(leader, follower)
    rid = script_client.ask(m.SubmitTask, [task(2)])
    with pytest.raises((BrokerUnavailable, NotLeader)):
        script_client.answer(rid, 8_000)
    assert_replicas_equal(cluster)


def test_disconnect_from_follower_cancels_waiting_claim():
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, follower)
    session = worker.register()
    worker.ask_claim(session, 1, wait_ms=30_000)
    cluster.run(100)
    assert len(cluster.broker(leader).leadership.claims) == 1
    worker.client.vanish()
    cluster.run(100)
    assert len(cluster.broker(leader).leadership.claims) == 0


def test_undeliverable_grant_is_released_without_counting():
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, follower)
    session = worker.register()
    worker.ask_claim(session, 1, wait_ms=30_000)
    cluster.run(100)
    worker.client.vanish()  # The task arrives before the leader notices
    direct = ScriptClient(cluster, leader)
    direct.submit(1)
    cluster.run(200)
    shown = direct.call(m.GetTask, task_id(1)).task
    assert (shown["attempt"], shown["crashes"]) in ((0, 0), (1, 0))
    cluster.run(LEASES.session_ms + 500)
    assert direct.state(1) == "pending"


# ---- clocks ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("wrong_ms", [HOUR_MS, -HOUR_MS])
@pytest.mark.parametrize("role", ["leader", "follower", "next leader"])
@pytest.mark.parametrize("seed", [1, 2])
def test_a_clock_that_is_an_hour_wrong_fires_nothing_early(wrong_ms, role, seed):
    """Delays, leases, expiry and deadlines never depend on a single clock, whichever node is the leader."""
    cluster = started(seed)
    leader, follower, other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    script_client.submit(1, delay_ms=60_000)
    script_client.submit(2, deadline_ms=60_000, expires_in_ms=50_000, priority=1)
    script_client.submit(3)
    session = script_client.register()
    (grant,) = script_client.claim(session)
    wrong = leader if role == "leader" else other
    cluster.hosts[wrong].clock.jump_wall_ms(wrong_ms)
    if role == "next leader":
        cluster.kill(leader)
    for _ in range(6):
        ScriptClient(cluster, wrong)  # HELLO reports the time
        cluster.run(LEASES.heartbeat_ms // 2)
        with suppress(NotLeader, BrokerUnavailable):
            assert script_client.beat(session, grant).lost == []
    assert [script_client.state(number) for number in (1, 2, 3)] == ["scheduled", "pending", "running"]
    assert cluster.log_time_ms() < cluster.true_wall_ms + 100


def test_leader_corrects_clock_that_was_wrong_at_startup():
    """The node reported its own time before it had seen other clocks, and must not keep that time."""
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, leader)
    script_client.submit(1, delay_ms=60_000)
    cluster.kill(follower)
    cluster.hosts[follower].clock.jump_wall_ms(HOUR_MS)
    cluster.network.isolate(follower, cluster.hosts)
    cluster.start(follower)
    ScriptClient(cluster, follower)
    cluster.network.heal()
    cluster.elect()
    cluster.broker(leader).node.transfer_leadership(follower)
    cluster.run_until(lambda: cluster.leader() == follower, 1_000, "it leads")
    ScriptClient(cluster, follower).submit(2)
    cluster.run(1_000)
    assert ScriptClient(cluster, follower).state(1) == "scheduled"
    assert cluster.log_time_ms() < cluster.true_wall_ms + 100


# ---- power ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(5))
def test_two_nodes_lose_power_at_once_and_nothing_accepted_is_lost(seed):
    cluster = started(seed)
    leader, follower, other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    for number in range(20):
        script_client.submit(number)
    cluster.run(seed * 7)
    for name in (leader, other):
        cluster.lose_power(name)
    cluster.run(1_000)
    assert cluster.leader() is None
    for name in (leader, other):
        cluster.start(name)
    cluster.elect()
    for number in range(20):
        assert script_client.state(number, linearizable=True) == "pending"
    assert_replicas_equal(cluster)


def test_all_nodes_lose_power_at_once():
    cluster = started()
    script_client = ScriptClient(cluster, cluster.followers()[0])
    session = script_client.register()
    script_client.submit(*range(10))
    (grant,) = script_client.claim(session)
    for name in cluster.hosts:
        cluster.lose_power(name)
    for name in cluster.hosts:
        cluster.start(name)
    cluster.elect()
    script_client = ScriptClient(cluster, cluster.followers()[0])
    assert script_client.beat(session, grant).lost == []
    assert script_client.report(session, complete(grant)) == [0]
    states = sorted(script_client.state(number) for number in range(10))
    assert states == ["completed"] + ["pending"] * 9
    assert_replicas_equal(cluster)


# ---- handing over ---------------------------------------------------------------------------------------


def test_leadership_transfer_loses_no_request():
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    request_ids = [script_client.ask(m.SubmitTask, [task(number)]) for number in range(20)]
    cluster.run(2)
    assert cluster.broker(leader).leadership.transfer.try_start("a test asks for it")
    request_ids += [script_client.ask(m.SubmitTask, [task(number)]) for number in range(20, 40)]
    duration_ms = cluster.run_until(lambda: cluster.leader() not in (None, leader), 2_000, "another one leads")
    assert duration_ms < 50
    for rid in request_ids:  # Every request receives a prompt response
        with suppress(NotLeader, BrokerUnavailable):
            script_client.answer(rid, 100)
    cluster.elect()
    script_client.submit(*range(40))
    assert all(script_client.state(number) == "pending" for number in range(40))
    assert_replicas_equal(cluster)


def test_shutdown_transfers_leadership_first():
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    direct, relayed = ScriptClient(cluster, leader), ScriptClient(cluster, follower)
    session = direct.register()
    parked = direct.ask_claim(session, wait_ms=30_000)
    cluster.run(50)
    before_ms = cluster.now_ms
    cluster.stop(leader)
    assert direct.has(parked)
    assert isinstance(direct.client.pushes[-1], m.GoAway)
    cluster.elect()
    assert cluster.now_ms - before_ms < ELECTION_MS[0], "an election time-out was waited for"
    relayed.submit(1)
    assert_replicas_equal(cluster)


# ---- tests of the checker --------------------------------------------------------------------------------


def test_unanswered_request_is_detected(monkeypatch):
    cluster = started()
    script_client = ScriptClient(cluster, "n1")
    monkeypatch.setattr(type(script_client.client.broker), "handle_request", lambda self, connection, message: None)
    script_client.ask(m.Ping)
    with pytest.raises(InvariantViolation, match="has not responded"):
        cluster.run(30_000)


def test_diverging_apply_results_are_detected():
    cluster = started()
    leader, follower, _other = leader_and_followers(cluster)
    machine = cluster.broker(follower).replica.applier.machine
    apply = machine.apply

    def other(index: int, data: bytes) -> Any:
        applied = apply(index, data)
        applied.grant_runs.append((b"", 0, [b""]))
        return applied

    machine.apply = other  # type: ignore[method-assign]
    ScriptClient(cluster, leader).ask(m.SubmitTask, [task(1)])
    with pytest.raises(InvariantViolation, match="different result"):
        cluster.run(500)


def test_client_of_a_follower_is_not_slowed_by_batched_replication(monkeypatch):
    monkeypatch.setattr(limits, "FOLLOWER_DELAY_MS", HEARTBEAT_MS - 1)
    cluster = started()
    _leader, *followers = leader_and_followers(cluster)
    for first, follower in zip((0, 10), followers, strict=True):
        client = ScriptClient(cluster, follower)
        for number in range(first + 1, first + 10):
            client.submit(number)
            read = client.ask(m.GetTask, task_id(number), min_index=client.last_index)
            assert client.answer(read, within_ms=HEARTBEAT_MS // 3).task["state"] == "pending"


def test_transfer_sends_waiting_workers_a_notice_instead_of_a_redirect():
    """NOT_LEADER would make all of them reconnect together."""
    cluster = started()
    old, _follower, _other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, old, features=[MOVES])
    session = worker.register()
    parked = worker.ask_claim(session, 1, wait_ms=30_000)
    cluster.run(100)
    assert cluster.broker(old).leadership.transfer.try_start("a test")
    with pytest.raises(BrokerUnavailable):
        worker.answer(parked)
    parked = worker.ask_claim(session, 1, wait_ms=30_000)
    cluster.run(1_000)
    new = cluster.leader()
    assert [notice.leader for notice in worker.client.pushes] == [cluster.broker(new).config.client_address]
    assert [name for name in cluster.hosts if LEADER in ScriptClient(cluster, name).hello.features] == [new]
    worker.answer(worker.ask(m.GiveUp, parked, [session, UNUSED_CLAIM_SEQ]))
    assert worker.answer(parked).grants == []


def test_recalled_claim_keeps_the_tasks_that_it_was_granted():
    cluster = started()
    _leader, follower, _other = leader_and_followers(cluster)
    worker = ScriptClient(cluster, follower)
    session = worker.register()
    worker.submit(1)
    claim = worker.ask_claim(session, 1)
    assert len(worker.answer(claim).grants) == 1
    worker.answer(worker.ask(m.GiveUp, claim, [session, UNUSED_CLAIM_SEQ]))
    cluster.run(500)
    assert worker.state(1) == "running"


def started_with_syncs(sync_ms):
    cluster = SimCluster(1, 3)
    for host in cluster.hosts.values():
        host.sync_ms = sync_ms
    cluster.start_all()
    return cluster


@pytest.mark.parametrize("sync_ms", [700, 1_500])
def test_leader_is_elected_when_all_disks_are_slow(sync_ms):
    cluster = started_with_syncs((1, 2))
    leader = cluster.elect()
    for host in cluster.hosts.values():
        host.sync_ms = (sync_ms, sync_ms)
    cluster.hosts[leader].kill()
    cluster.run_until(lambda: cluster.leader() not in (None, leader), 20 * sync_ms, "another node is the leader")


@pytest.mark.parametrize(("sync_ms", "is_replaced"), [(3_000, False), (60_000, True)])
def test_leader_is_replaced_only_if_its_sync_hangs(sync_ms, is_replaced):
    cluster = started_with_syncs((1, 2))
    leader, follower, _other = leader_and_followers(cluster)
    host = cluster.hosts[leader]
    host.sync_ms = (sync_ms, sync_ms)
    ScriptClient(cluster, leader).ask(m.SubmitTask, [task(1)])
    cluster.run(100)
    host.sync_ms = (1, 2)
    cluster.run(limits.SYNC_STALL_MS + 3_000)
    assert (cluster.leader() != leader, host.broker.is_ready) == (is_replaced, not is_replaced)
    assert any(connection.protocol.state is State.OPEN for connection in host.broker.connections) != is_replaced
    assert host.node.statistics().election_is_short == is_replaced
    ScriptClient(cluster, follower).submit(2)
    cluster.run(sync_ms)
    assert host.broker.is_ready
    assert_replicas_equal(cluster)
