"""A new cluster starts from a backup: one node is restored, and the others start empty."""

import os

import pytest

from tests.simulation.cluster.rebuilding import lose_disk, rebuilt
from tests.simulation.cluster.restoring import backed_up, restore, restored
from tests.simulation.cluster.scripting import (  # noqa: F401 - a fixture
    ScriptClient,
    _quiet,
    assert_replicas_equal,
    lose_power_at_every_step,
    started,
)
from tests.unit.broker.rig import complete, id_of, task, task_id
from tq.model.enums import ReportOutcome
from tq.protocol import messages as m
from tq.sim.cluster import START_WALL_MS
from tq.sim.random import SeededRandom


@pytest.mark.parametrize("size", [1, 3, 5])
def test_cluster_continues_from_backup_with_higher_fences(size: int) -> None:
    cluster, (session, old) = restored(size)
    cluster.start_all()
    cluster.elect()
    cluster.settle()
    for name in cluster.hosts:
        script_client = ScriptClient(cluster, name)
        states = [script_client.state(number, linearizable=True) for number in (1, 2, 3)]
        assert states == ["completed", "pending", "pending"]
    again = {id_of(grant): grant[3] for grant in script_client.claim(script_client.register(2), n=3)}
    assert set(again) == {task_id(2), task_id(3)}
    assert min(again.values()) > START_WALL_MS * 1000 * 1024 > old[1][3]
    task = script_client.call(m.GetTask, task_id(2), linearizable=True).task
    assert task["attempt"] == 1, "what the old cluster began was not counted"
    assert script_client.report(session, complete(old[1]))[0][0] == ReportOutcome.STALE
    assert_replicas_equal(cluster)


def test_any_two_of_three_form_quorum() -> None:
    for gone in ("n1", "n2", "n3"):
        cluster, _ = restored()
        cluster.start_all()
        cluster.elect()
        cluster.settle()
        cluster.kill(gone)
        cluster.run(2_000)
        cluster.elect()
        ScriptClient(cluster, cluster.elect()).submit(4)
        assert_replicas_equal(cluster)


def test_empty_nodes_never_bootstrap_without_restored_node() -> None:
    """The restored node stops repeatedly. No other node has the state, so none may become the leader."""
    cluster, _ = restored()
    cluster.start_all()
    for pause_ms in range(0, 400, 20):
        cluster.run(pause_ms)
        cluster.kill("n1")
        cluster.run(3_000)
        leader = cluster.leader()
        assert leader is None or ScriptClient(cluster, leader).state(3) == "pending"
        cluster.start("n1")
    assert ScriptClient(cluster, cluster.elect()).state(3, linearizable=True) == "pending"
    assert_replicas_equal(cluster)


def test_cluster_forms_despite_power_loss_at_each_step() -> None:
    cluster, _ = restored()
    lose_power_at_every_step(cluster, 40)
    cluster.heal()
    assert ScriptClient(cluster, cluster.elect()).state(3, linearizable=True) == "pending"
    assert_replicas_equal(cluster)


def test_two_restored_nodes_do_not_bootstrap() -> None:
    cluster, _ = restored()
    state, index, _ = backed_up()
    restore(cluster.hosts["n2"], state, index)
    cluster.start_all()
    cluster.run(5_000)
    assert all(host.node is None for host in cluster.hosts.values())
    for name in ("n1", "n2"):
        host = cluster.hosts[name]
        assert host.peers is not None
        assert any("were both restored" in rejection for rejection in host.peers.refusals)


def test_node_of_restored_cluster_can_be_rebuilt() -> None:
    for lost in ("n1", "n2"):
        cluster, _ = restored()
        cluster.start_all()
        cluster.elect()
        cluster.settle()
        lose_disk(cluster, lost)
        cluster.run(3_000)
        leader = cluster.elect()
        rebuilt(cluster, ScriptClient(cluster, leader), lost)
        cluster.elect()
        cluster.settle()
        assert ScriptClient(cluster, lost).state(3, linearizable=True) == "pending"
        assert_replicas_equal(cluster)


@pytest.mark.parametrize("seed", range(200 if os.environ.get("TQ_LONG") else 8))
def test_faults_during_bootstrap_leave_one_state(seed: int) -> None:
    """Nodes crash, lose power and restart, beginning with the first handshake."""
    random = SeededRandom(seed)
    cluster, _ = restored(3 + 2 * random.below(2), seed)
    hosts = list(cluster.hosts.values())
    for host in hosts:
        host.segment_bytes, host.keep_bytes, host.part_bytes = 1_500, 0, 300 + random.below(4_000)
    number = 100
    for _ in range(10 + random.below(40)):
        host = hosts[random.below(len(hosts))]
        match random.below(4) if host.is_up else None:
            case None:
                cluster.start(host.name)
            case 0:
                cluster.kill(host.name)
            case 1:
                host.disk.stop_at(host.disk.steps + 1 + random.below(12))
        cluster.run(5 + random.below(1_000))
        if (leader := cluster.leader()) is not None:
            ScriptClient(cluster, leader).client.ask(m.SubmitTask, [task(number)])  # The checkers validate the outcome
            number += 1
    cluster.heal()
    script_client = ScriptClient(cluster, cluster.elect())
    assert [script_client.state(number, linearizable=True) for number in (1, 2, 3)] == [
        "completed",
        "pending",
        "pending",
    ]
    assert_replicas_equal(cluster)


def test_backup_lists_cluster_nodes() -> None:
    cluster = started(7)
    script_client = ScriptClient(cluster, cluster.elect())
    backup = script_client.call(m.Backup, members=True).backup
    while (part := script_client.call(m.Backup, backup)).size is None:
        pass
    assert [tuple(row) for row in part.members] == [
        (entry.id, entry.peer, entry.client) for entry in cluster.hosts["n1"].config.cluster.peers
    ]
