"""A client, fixtures and assertions for scripted tests of a simulated cluster."""

from collections.abc import Iterator, Sequence
from typing import Any

import pytest
import structlog

from tests.unit.broker.rig import lease, task, task_id
from tq.errors import from_wire
from tq.protocol import messages as m
from tq.sim.cluster import SimCluster
from tq.store.digest import state_digest


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
    yield
    structlog.configure(**before)


class ScriptClient:
    """A client of one node. Each call runs the cluster until the response arrives."""

    def __init__(self, cluster: SimCluster, node: str, features: Sequence[str] = ()) -> None:
        self.cluster = cluster
        self.last_index = 0  # The highest index in any response, for read-your-writes consistency
        self.client = cluster.hosts[node].connect()
        self.hello = self.call(m.Hello, 1, 1, "script", list(features))

    def ask(self, kind: type[m.Message], *fields: Any, **more: Any) -> int:
        return self.client.ask(kind, *fields, **more)

    def has(self, rid: int) -> bool:
        return rid in self.client.answers

    def answer(self, rid: int, within_ms: int = 2_000) -> Any:
        """Return the reply. Raises the error in an error reply, and ``InvariantViolation`` on a timeout."""
        self.cluster.run_until(lambda: self.has(rid), within_ms, f"an answer to {rid}")
        reply = self.client.answers[rid]
        if isinstance(reply, m.ErrorReply):
            raise from_wire(reply.error)
        self.last_index = max(self.last_index, getattr(reply, "index", 0))
        return reply

    def call(self, kind: type[m.Message], *fields: Any, **more: Any) -> Any:
        return self.answer(self.ask(kind, *fields, **more))

    def submit(self, *numbers: int, **more: Any) -> Any:
        return self.call(m.SubmitTask, [task(number, **more) for number in numbers])

    def state(self, number: int, **more: Any) -> str:
        more = {"min_index": self.last_index, **more}
        return str(self.call(m.GetTask, task_id(number), **more).task["state"])

    def register(self, number: int = 1) -> bytes:
        session = b"session%09d" % number
        self.call(m.RegisterWorker, session, f"worker-{number}", ["work"], ["default"])
        return session

    def ask_claim(self, session: bytes, seq: int = 1, n: int = 1, wait_ms: int = 0) -> int:
        return self.ask(m.ClaimTask, session, seq, [], n, wait_ms)

    def claim(self, session: bytes, seq: int = 1, n: int = 1, wait_ms: int = 0) -> list[Any]:
        grants: list[Any] = self.answer(self.ask_claim(session, seq, n, wait_ms)).grants
        return grants

    def beat(self, session: bytes, *grants: list[Any]) -> m.HeartbeatReply:
        reply: m.HeartbeatReply = self.call(m.Heartbeat, session, [lease(grant) for grant in grants])
        return reply

    def report(self, session: bytes, *items: list[Any]) -> list[Any]:
        reply: m.ResultReply = self.call(m.TaskResult, session, list(items))
        return reply.items


def started(seed: int = 1, size: int = 3) -> SimCluster:
    cluster = SimCluster(seed, size)
    cluster.start_all()
    cluster.elect()
    return cluster


def elect_among(cluster: SimCluster, *excluded: str) -> str:
    """Run until a node that is not in ``excluded`` is the leader, and return its name."""
    cluster.run_until(lambda: cluster.leader() not in (None, *excluded), 10_000, "a leader")
    leader = cluster.leader()
    assert leader is not None
    return leader


def leader_and_followers(cluster: SimCluster) -> tuple[str, str, str]:
    leader = cluster.elect()
    follower, other = sorted(cluster.followers())
    return leader, follower, other


def assert_replicas_equal(cluster: SimCluster) -> None:
    """Clear all faults, and check that all nodes converge to the same state."""
    cluster.heal()
    cluster.settle()
    digests = {state_digest(cluster.broker(name).txn) for name in cluster.hosts}
    assert len(digests) == 1


def lose_power_at_every_step(cluster: SimCluster, steps: int) -> None:
    """Restart the nodes repeatedly, cutting the power one disk operation later each time."""
    for step in range(steps):
        for host in cluster.hosts.values():
            host.disk.stop_at(host.disk.steps + 1 + step)
            if not host.is_up:
                cluster.start(host.name)
        cluster.run(300)
