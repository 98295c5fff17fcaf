"""Workflows, schedules and limits on three real nodes whose leader is killed repeatedly.

The outcomes must match the guides. ``TQ_LONG=1`` uses 10,000 tasks, and ten failovers for the schedule.
"""

import os
from collections.abc import Iterator
from random import Random
from uuid import uuid4

import attrs
import pytest

from tests.integration.cluster.processes import SHORT_LEASES, Sandbox, eventually, start_all
from tests.integration.cluster.tasks.failover import Cluster
from tq import After, Client, GroupSpec, TaskSpec, WaitTimeout

TASKS = 10_000 if os.environ.get("TQ_LONG") else 600
BATCH_SIZE = 100
GROUP_SIZE = 10
PARENT_WINDOW = 60  # A task's parents are chosen from this many recent tasks and groups.
LIMIT = 3
FAILOVERS = 10 if os.environ.get("TQ_LONG") else 3  # The number of leaders to kill while a schedule is running.


@pytest.fixture(scope="module")
def cluster(shared_sandbox: Sandbox) -> Cluster:
    nodes = shared_sandbox.brokers(3, {**SHORT_LEASES, "cluster": {"profile": "fast"}})
    start_all(nodes)
    return Cluster(shared_sandbox, nodes)


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.addresses) as client:
        yield client


# ---- dependency graphs -------------------------------------------------------------------------------

FinalState = tuple[str, str | None]
DONE: FinalState = ("completed", None)


def skip_reason(on: str, parent: FinalState) -> str | None:
    """Return why a task is skipped if it depends on ``parent`` with the condition ``on``, or None if it can run."""
    if on == "done":
        return None
    if parent == ("skipped", "unneeded"):
        return "unneeded"
    if on == "success":
        return None if parent == DONE else "unmet"
    return "unneeded" if parent == DONE else None


def group_final_state(members: list[FinalState]) -> FinalState:
    return DONE if all(end in (DONE, ("skipped", "unneeded")) for end in members) else ("dead", "members")


@attrs.define
class Graph:
    """A random graph in which tasks depend on earlier tasks and groups. Every second task fails if it runs."""

    queue: str
    random: Random
    expected: dict[str, FinalState] = attrs.field(factory=dict)  # The expected final states of the tasks and groups.

    def next_batch(self) -> tuple[list[TaskSpec], list[GroupSpec]]:
        """Generate the next batch of tasks. Half of them belong to groups."""
        tasks, groups = [], []
        for number in range(BATCH_SIZE):
            tasks.append(self.task(is_good=number % 2 == 0))
            if number % (2 * GROUP_SIZE) == GROUP_SIZE - 1:
                members = [str(task.id) for task in tasks[-GROUP_SIZE:]]
                groups.append(GroupSpec(str(uuid4()), members, name="some"))
                self.expected[str(groups[-1].id)] = group_final_state([self.expected[member] for member in members])
        return tasks, groups

    def task(self, *, is_good: bool) -> TaskSpec:
        candidates = list(self.expected)[-PARENT_WINDOW:]
        parents = self.random.sample(candidates, min(len(candidates), self.random.choice([0, 1, 1, 2, 3])))
        edges = [After(parent, self.random.choice(["success", "failure", "done"])) for parent in parents]
        reasons = {skip_reason(edge.on, self.expected[str(edge.task)]) for edge in edges} - {None}
        if len(reasons) > 1:  # The skip reason would depend on which parent finishes first.
            edges, reasons = [], set()
        id = str(uuid4())
        self.expected[id] = ("skipped", reasons.pop()) if reasons else DONE if is_good else ("dead", "permanent")
        if is_good:
            return TaskSpec("echo", queue=self.queue, id=id, depends_on=edges)
        return TaskSpec("fail", b"fatal: on purpose", queue=self.queue, id=id, depends_on=edges)


@pytest.mark.timeout(1_200)
def test_graph_reaches_the_expected_states_across_two_failovers(cluster: Cluster, client: Client, queue: str) -> None:
    graph = Graph(queue, Random(1))
    batches = [graph.next_batch() for _ in range(TASKS // BATCH_SIZE)]
    half = len(batches) // 2

    def completed() -> int:
        return sum(info.completed for info in client.queues() if info.name == queue)

    worker = cluster.sandbox.worker(cluster.addresses, "tq.samples", "--queues", queue, "--concurrency", "50")
    worker.start()
    dead = None
    for first in (0, half):
        client.pause(queue)  # Pausing ensures that work remains when the leader is killed, even on a fast machine.
        before = completed()
        for tasks, groups in batches[first : first + half]:
            client.submit_groups(tasks, groups)
            if dead is not None and not dead.alive:
                dead.start()
        client.resume(queue)
        eventually("some tasks are completed", lambda: completed() > before, cluster.nodes[0])  # noqa: B023
        dead = cluster.kill_leader()
    assert dead is not None
    dead.start_ready()

    for id in graph.expected:
        try:
            client.wait(id, timeout=300)
        except WaitTimeout:
            pytest.fail(f"{client.explain(id)!r}, {client.queues()}, worker's exit code: {worker.exit_code}")
    infos = {task.id: task for task in client.list_all(queue=queue)}
    actual = {id: (task.state, task.reason) for id, task in infos.items()}
    for id in graph.expected.keys() - infos.keys():
        info = client.group(id)
        actual[id] = (info.state, info.reason)
    assert actual == graph.expected
    assert {"unmet", "unneeded", "permanent", "members", None} == {reason for _, reason in actual.values()}
    worker.stop()


# ---- schedules ---------------------------------------------------------------------------------------


def test_schedule_submits_one_task_per_tick_across_failovers(cluster: Cluster, client: Client, queue: str) -> None:
    client.set_cron(queue, "@every 1s", "echo", queue=queue, overlap="allow")
    for _ in range(FAILOVERS):
        runs = client.get_cron(queue).runs
        eventually("the schedule runs again", lambda: client.get_cron(queue).runs > runs + 1, cluster.nodes[0])  # noqa: B023
        cluster.kill_leader().start()
    client.remove_cron(queue)
    tasks = client.list_all(queue=queue, oldest_first=True)
    times = [int(client.get(task.id).headers["tq-scheduled-at"]) for task in tasks]
    assert len(times) >= 6
    assert times == list(range(times[0], times[-1] + 1, 1_000))


# ---- limits ------------------------------------------------------------------------------------------


def test_concurrency_limit_survives_worker_and_leader_kills(cluster: Cluster, client: Client, queue: str) -> None:
    workers = [
        cluster.sandbox.worker(cluster.addresses, "tq.samples", "--queues", queue, "--concurrency", "8", name=name)
        for name in (f"{queue}-1", f"{queue}-2")
    ]
    for worker in workers:
        worker.start()

    def is_full() -> bool:
        return sum(info.running for info in client.queues() if info.name == queue) == LIMIT

    spec = TaskSpec("sleep", b"0.3", queue=queue, concurrency_key="key", concurrency=LIMIT)
    ids: list[str] = []

    def fill() -> None:
        ids.extend(task.id for task in client.submit_many([spec] * 20))
        eventually("all slots are used", is_full, cluster.nodes[0])

    for worker in workers:
        fill()
        worker.pause()  # The worker must still hold its leases when it is killed.
        dead = cluster.kill_leader()
        worker.kill()
        dead.start_ready()
        worker.start()
    fill()

    changes = []
    for id in ids:
        assert client.wait(id, timeout=60).state == "completed"
        for attempt in client.get(id, parts=4).history:
            assert attempt.started_at is not None
            assert attempt.ended_at is not None
            changes += [(attempt.started_at, 1), (attempt.ended_at, -1)]
    running = peak = 0
    for _, change in sorted(changes):  # At equal times, ends sort before starts.
        running += change
        peak = max(peak, running)
    assert peak == LIMIT
    for worker in workers:
        worker.stop()
