"""Task groups count every finished member exactly once, even if the leader fails."""

import pytest

from tests.simulation.cluster.scripting import ScriptClient, assert_replicas_equal, leader_and_followers, started
from tests.unit.broker.rig import complete, task, task_id
from tq.errors import BrokerUnavailable
from tq.protocol import messages as m
from tq.sim.checkers.groups import check_groups
from tq.sim.cluster import SimCluster

GROUP = b"g" * 16
TOTAL = 9_999


def members(script_client: ScriptClient) -> dict[str, int]:
    counts: dict[str, int] = script_client.call(m.GetTask, GROUP, linearizable=True).task["members"]
    return counts


def counted(cluster: SimCluster) -> None:
    assert_replicas_equal(cluster)
    assert not list(check_groups(next(iter(cluster.hosts.values())).broker.txn))


@pytest.mark.parametrize("kill_after_ms", [0, 1, 3, 20], ids=lambda ms: f"dies after {ms} ms")
def test_group_waiter_is_notified_once_across_leader_changes(kill_after_ms: int) -> None:
    cluster = started()
    leader, follower, _ = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    tasks = [task(number) for number in range(40)]
    waits = task(TOTAL, depends_on=((GROUP, 0),))
    fan_out = ([*tasks, waits], True, [[GROUP, "all", None, [task_id(number) for number in range(40)], []]])
    script_client.call(m.SubmitTask, *fan_out)
    session = script_client.register()
    grants = script_client.claim(session, n=50)
    assert len(grants) == 40
    script_client.report(session, *[complete(grant) for grant in grants[:20]])
    rid = script_client.ask(m.TaskResult, session, [complete(grant) for grant in grants[10:]])
    cluster.run(kill_after_ms)
    cluster.kill(leader)
    cluster.elect()
    try:
        script_client.answer(rid)
    except BrokerUnavailable:
        pass  # The outcome is unknown
    script_client.report(session, *[complete(grant) for grant in grants])
    assert (members(script_client)["completed"], members(script_client)["total"]) == (40, 40)
    (grant,) = script_client.claim(session, 2, 9)
    assert script_client.report(session, complete(grant)) == [0]
    assert script_client.state(TOTAL) == "completed"
    script_client.call(m.SubmitTask, *fan_out)  # Resending the submission is idempotent
    assert script_client.claim(session, 3, 9) == []
    cluster.start(leader)
    counted(cluster)


def test_group_operation_continues_on_next_leader() -> None:
    cluster = started()
    leader, follower, _ = leader_and_followers(cluster)
    script_client = ScriptClient(cluster, follower)
    for first in range(0, 3_000, 1_000):
        numbers = range(first, first + 1_000)
        group = [GROUP, "many", 60_000, [task_id(number) for number in numbers], []]
        script_client.call(m.SubmitTask, [task(number) for number in numbers], True, [group])
    script_client.call(m.CancelTask, [GROUP], 0)
    cluster.kill(leader)
    cluster.elect()
    assert 0 < members(script_client)["cancelled"] < 3_000, "some are left for the next leader"
    cluster.run_until(lambda: members(script_client)["cancelled"] == 3_000, 5_000, "all are cancelled")
    assert script_client.call(m.GetTask, GROUP).task["state"] == "cancelled"
    cluster.start(leader)
    counted(cluster)
