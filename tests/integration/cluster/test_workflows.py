"""Workflows, schedules and limits on three real nodes whose leader is killed again and again: the end is the one that
docs/guarantees.md promises. ``TQ_LONG=1``: with 10,000 tasks, and ten changes of leader for a schedule."""

from __future__ import annotations

import os
from collections.abc import Iterator
from random import Random
from uuid import uuid4

import attrs
import pytest

from tests.integration.cluster.processes import SHORT_LEASES, Broker, Sandbox, eventually, start_all
from tq import After, Client, GroupSpec, TaskSpec

TASKS = 10_000 if os.environ.get("TQ_LONG") else 600
PART = 100  # tasks of one request
GROUP = 10
NEAR = 60  # tasks depend on these last ones
LIMIT = 3
LEADERS = 10 if os.environ.get("TQ_LONG") else 3  # that die while a schedule goes on


@attrs.frozen
class Cluster:
    ground: Sandbox
    nodes: list[Broker]

    @property
    def addresses(self) -> str:
        return ",".join(node.address for node in self.nodes)

    def kill_leader(self) -> Broker:
        """With -9. Returns it, dead."""
        found: list[Broker] = []

        def look() -> bool:
            found[:] = [node for node in self.nodes if node.alive and node.is_leader()]
            return len(found) == 1

        eventually("one node leads", look, next(node for node in self.nodes if node.alive))
        found[0].kill()
        return found[0]


@pytest.fixture(scope="module")
def cluster(shared_ground: Sandbox) -> Cluster:
    nodes = shared_ground.brokers(3, {**SHORT_LEASES, "cluster": {"profile": "fast"}})
    start_all(nodes)
    return Cluster(shared_ground, nodes)


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.addresses) as client:
        yield client


# ---- what must come of a graph -----------------------------------------------------------------------

End = tuple[str, str | None]
DONE: End = ("completed", None)


def unmet(on: str, parent: End) -> str | None:
    """Why a task cannot run that depends so on what ended so; None: it can."""
    if on == "done":
        return None
    if parent == ("skipped", "unneeded"):
        return "unneeded"
    if on == "success":
        return None if parent == DONE else "unmet"
    return "unneeded" if parent == DONE else None


def end_of_group(members: list[End]) -> End:
    return DONE if all(end in (DONE, ("skipped", "unneeded")) for end in members) else ("dead", "members")


@attrs.define
class Graph:
    """Tasks of which every second one fails if it runs. They depend on earlier ones, and on groups of earlier ones."""

    queue: str
    random: Random
    ends: dict[str, End] = attrs.field(factory=dict)  # as they must be, of tasks and groups

    def part(self) -> tuple[list[TaskSpec], list[GroupSpec]]:
        """Some more tasks; half of them are in groups."""
        tasks, groups = [], []
        for number in range(PART):
            tasks.append(self.task(is_good=number % 2 == 0))
            if number % (2 * GROUP) == GROUP - 1:
                members = [str(task.id) for task in tasks[-GROUP:]]
                groups.append(GroupSpec(str(uuid4()), members, name="some"))
                self.ends[str(groups[-1].id)] = end_of_group([self.ends[member] for member in members])
        return tasks, groups

    def task(self, *, is_good: bool) -> TaskSpec:
        near = list(self.ends)[-NEAR:]
        parents = self.random.sample(near, min(len(near), self.random.choice([0, 1, 1, 2, 3])))
        edges = [After(parent, self.random.choice(["success", "failure", "done"])) for parent in parents]
        whys = {unmet(edge.on, self.ends[str(edge.task)]) for edge in edges} - {None}
        if len(whys) > 1:  # the reason would be that of the parent that ends first
            edges, whys = [], set()
        id = str(uuid4())
        self.ends[id] = ("skipped", whys.pop()) if whys else DONE if is_good else ("dead", "permanent")
        if is_good:
            return TaskSpec("echo", queue=self.queue, id=id, depends_on=edges)
        return TaskSpec("fail", b"fatal: on purpose", queue=self.queue, id=id, depends_on=edges)


@pytest.mark.timeout(1_200)
def test_a_graph_ends_as_it_must_though_two_leaders_die(cluster: Cluster, client: Client, queue: str) -> None:
    graph = Graph(queue, Random(1))
    parts = [graph.part() for _ in range(TASKS // PART)]
    half = len(parts) // 2

    def completed() -> int:
        return sum(info.completed for info in client.queues() if info.name == queue)

    worker = cluster.ground.worker(cluster.addresses, "tq.samples", "--queues", queue, "--concurrency", "50")
    worker.start()
    dead = None
    for first in (0, half):
        client.pause(queue)  # so that the leader dies in the middle of the work, however fast that is
        before = completed()
        for tasks, groups in parts[first : first + half]:
            client.submit_groups(tasks, groups)
            if dead is not None and not dead.alive:
                dead.start()
        client.resume(queue)
        eventually("some are completed", lambda: completed() > before, cluster.nodes[0])  # noqa: B023
        dead = cluster.kill_leader()
    assert dead is not None
    dead.start_ready()

    for id in graph.ends:
        client.wait(id, timeout=300)
    found = {task.id: task for task in client.list_all(queue=queue)}
    ends = {id: (task.state, task.reason) for id, task in found.items()}
    for id in graph.ends.keys() - found.keys():
        info = client.group(id)
        ends[id] = (info.state, info.reason)
    assert ends == graph.ends
    assert {"unmet", "unneeded", "permanent", "members", None} == {reason for _, reason in ends.values()}
    worker.stop()


# ---- schedules ---------------------------------------------------------------------------------------


def test_a_schedule_has_one_task_a_tick_over_changes_of_leader(cluster: Cluster, client: Client, queue: str) -> None:
    client.set_cron(queue, "@every 1s", "echo", queue=queue, overlap="allow")
    for _ in range(LEADERS):
        runs = client.get_cron(queue).runs
        eventually("it goes on", lambda: client.get_cron(queue).runs > runs + 1, cluster.nodes[0])  # noqa: B023
        cluster.kill_leader().start()
    client.remove_cron(queue)
    tasks = client.list_all(queue=queue, oldest_first=True)
    times = [int(client.get(task.id).headers["tq-scheduled-at"]) for task in tasks]
    assert len(times) >= 6
    assert times == list(range(times[0], times[-1] + 1, 1_000))


# ---- limits ------------------------------------------------------------------------------------------


def test_no_slot_of_a_limit_is_lost_with_workers_and_leaders(cluster: Cluster, client: Client, queue: str) -> None:
    workers = [
        cluster.ground.worker(cluster.addresses, "tq.samples", "--queues", queue, "--concurrency", "8", name=name)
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
        worker.pause()  # so that it dies holding what it has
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
    running = most = 0
    for _, change in sorted(changes):  # at one moment, ends come first
        running += change
        most = max(most, running)
    assert most == LIMIT
    for worker in workers:
        worker.stop()
