"""A staged workflow on three nodes: the leader changes during its submission, and a wait arrives at a follower."""

import pytest

from tests.simulation.cluster.scripting import (
    ScriptClient,
    assert_replicas_equal,
    elect_among,
    leader_and_followers,
    started,
)
from tests.unit.broker.rig import task, task_id
from tq import limits
from tq.errors import RateLimited
from tq.model.enums import Outcome
from tq.model.workflow_parts import DELEGATED_STRICT_GROUP, PartRole
from tq.protocol import messages as m
from tq.protocol.grants import decode_grants
from tq.statemachine.salvage.rows import read_tasks
from tq.statemachine.workflows import staging

pytestmark = pytest.mark.usefixtures("quiet")

OWNER, FIRST, SECOND = 1, 2, 3
EARLY, LATE, OTHERS = range(10, 40), range(40, 50), range(60, 63)


class Planner:
    """A worker that runs ``OWNER``, and submits groups for it."""

    def __init__(self):
        self.cluster = started()
        self.cluster.run(3_000)  # A new cluster switches to the newest format.
        self.client = ScriptClient(self.cluster, self.cluster.elect())
        self.client.submit(OWNER)
        self.session, self.claims = self.client.register(), 0
        self.claim()

    def claim(self):
        self.claims += 1
        (grant,) = decode_grants(self.client.claim(self.session, self.claims, wait_ms=1_000))
        self.fence = grant.fence

    def send(self, group, members, *, is_first=True, is_last=True):
        ids = list(map(task_id, members))
        groups = [[task_id(group), "group" if is_first else None, None if is_last else 60_000, ids, []]]
        parts = [[len(ids), int(PartRole.STEP)]] if is_first else []
        batch = [task_id(group), int(not is_first), parts, is_last, [task_id(OWNER), self.fence]]
        self.client.call(m.SubmitTask, list(map(task, members)), True, groups, workflow=batch)

    def report(self, outcome, body=None):
        self.client.report(self.session, [task_id(OWNER), self.fence, int(outcome), body])

    def lose_leader(self):
        self.cluster.hosts[leader := self.cluster.elect()].lose_power()
        self.client = ScriptClient(self.cluster, elect_among(self.cluster, leader))

    def list_members(self, state):
        self.cluster.run(1_000)
        tasks = read_tasks(self.cluster.broker(self.cluster.elect()).txn)
        return {each.id for each in tasks if each.state.name.lower() == state} - {task_id(OWNER)}


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(limits, "DEPENDENTS_SLICE", 1)
    monkeypatch.setattr(staging, "ROW_ITEMS_MAX", 1)


@pytest.mark.parametrize("moment", ["submission", "activation"])
def test_new_leader_continues_the_workflow(moment):
    planner = Planner()
    planner.send(FIRST, EARLY, is_last=False)
    if moment == "submission":
        planner.lose_leader()
    planner.send(FIRST, LATE, is_first=False)
    assert not planner.list_members("pending")
    planner.report(Outcome.FOLLOW, [task_id(FIRST), DELEGATED_STRICT_GROUP])
    if moment == "activation":
        planner.lose_leader()
    assert planner.list_members("pending") == set(map(task_id, [*EARLY, *LATE]))
    assert_replicas_equal(planner.cluster)


def test_new_leader_completes_a_deletion():
    planner = Planner()
    planner.send(FIRST, EARLY, is_last=False)
    planner.report(Outcome.RELEASE)
    planner.claim()
    with pytest.raises(RateLimited):
        planner.send(SECOND, OTHERS)
    planner.lose_leader()
    assert not planner.list_members("waiting")
    planner.send(SECOND, OTHERS)
    planner.report(Outcome.FOLLOW, [task_id(SECOND), DELEGATED_STRICT_GROUP])
    assert planner.list_members("pending") == set(map(task_id, OTHERS))
    assert_replicas_equal(planner.cluster)


WAITS = {
    "task": lambda id: (m.WaitTask, id, 100),
    "states": lambda id: (m.GetStates, [id]),
    "values": lambda id: (m.GetValues, id, None, 0, 100),
}


@pytest.mark.parametrize("wait", WAITS)
def test_wait_at_a_follower_activates_the_workflow(wait):
    planner = Planner()
    planner.send(FIRST, OTHERS)
    _leader, follower, _other = leader_and_followers(planner.cluster)
    ScriptClient(planner.cluster, follower).call(*WAITS[wait](task_id(OTHERS[0])), min_index=planner.client.last_index)
    assert planner.list_members("pending") == set(map(task_id, OTHERS))
