"""A schedule runs once for each scheduled time, across ten leader changes and clocks that are set back."""

import pytest

from tests.simulation.cluster.scripting import ScriptClient, assert_replicas_equal
from tests.unit.broker.rig import cron_task
from tq.model.enums import CRON_TIME_HEADER, PART_PAYLOAD
from tq.protocol import messages as m
from tq.sim.cluster import SimCluster
from tq.statemachine.schedules import crons
from tq.statemachine.views import queries

pytestmark = pytest.mark.usefixtures("quiet")
PERIOD_MS = 1_000
SECONDS = 3


def times(cluster: SimCluster) -> list[int]:
    """Return the scheduled times of the submitted tasks, in submission order."""
    leader = cluster.leader()
    assert leader is not None
    txn = cluster.broker(leader).txn
    tasks, cursor = queries.list_tasks(txn, {}, 1_000, None, oldest_first=True)
    assert cursor is None
    ids = [task["id"] for task in tasks]
    return [int(queries.get_task(txn, id, PART_PAYLOAD)["headers"][CRON_TIME_HEADER]) for id in ids]


@pytest.mark.parametrize("seed", [1, 2])
def test_schedule_runs_once_per_time_across_leader_changes(seed: int) -> None:
    cluster = SimCluster(seed)
    cluster.start_all()
    cluster.elect()
    cluster.run(200)  # Wait for the nodes to exchange their status
    script_client = ScriptClient(cluster, cluster.elect())
    plan = {"expression": "@every 1s", "task": cron_task(), "overlap": "allow"}
    script_client.call(m.SetCron, b"operation-------", "beat", "set", {"plan": plan})
    for turn in range(10):
        cluster.run(SECONDS * PERIOD_MS + 137 * turn)
        leader = cluster.elect()
        for host in cluster.hosts.values():  # Set all clocks back permanently
            if turn % 3 == 0:
                host.clock.jump_wall_ms(-700)
        if turn % 2:
            cluster.lose_power(leader)
        else:
            cluster.kill(leader)
        cluster.elect()
        cluster.start(leader)
    cluster.run(SECONDS * PERIOD_MS)
    assert_replicas_equal(cluster)
    run_times = times(cluster)
    assert len(run_times) >= 10 * SECONDS // 2
    assert run_times == list(range(run_times[0], run_times[-1] + 1, PERIOD_MS)), "a time was left out, or ran twice"
    one = crons.find(cluster.broker(cluster.elect()).txn, "beat")
    assert one is not None
    assert (one.runs, one.missed) == (len(run_times), 0)
