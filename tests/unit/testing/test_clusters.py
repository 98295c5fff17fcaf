"""Simulated clusters: fault injection, the guarantees that survive it, and the detection of violations."""

import pytest

from tests.unit.testing.handlers import CallLog, create_handlers
from tq import App, BrokerUnavailable, InvalidRequest, InvalidState, Retry
from tq.sim.checkers.violation import InvariantViolation
from tq.store.tables import Table
from tq.testing import cluster

SEEDS = range(6)


def test_cluster_elects_one_leader() -> None:
    with cluster(3) as nodes:
        assert nodes.nodes == ["n1", "n2", "n3"]
        assert nodes.leader in nodes.nodes
        leading = [node["id"] for node in nodes.client.cluster_status()["nodes"] if node["role"] == "leader"]
        assert leading == [nodes.leader]


@pytest.mark.parametrize("size", [0, 2, 4, 9])
def test_cluster_size_must_be_odd_and_small(size: int) -> None:
    with pytest.raises(InvalidRequest, match="1, 3, 5 or 7"):
        cluster(size)


@pytest.mark.parametrize("seed", SEEDS)
def test_killing_the_leader_loses_no_tasks(seed: int) -> None:
    call_log = CallLog()
    with cluster(3, seed=seed) as nodes:
        nodes.worker(create_handlers(call_log))
        ids = [nodes.client.submit("echo", str(number).encode()).id for number in range(5)]
        killed = nodes.kill("leader")
        ids += [nodes.client.submit("echo", str(number).encode()).id for number in range(5, 10)]
        assert [nodes.client.wait(id, 60).result for id in ids] == [str(number).encode() for number in range(10)]
        assert sorted(line[1] for line in call_log.entries) == sorted(str(number).encode() for number in range(10))
        assert nodes.leader != killed
        nodes.restart(killed)
        nodes.advance(5)
        assert nodes.client.cluster_status()["nodes"]


def test_cluster_is_unavailable_without_a_quorum_and_recovers() -> None:
    with cluster(3) as nodes:
        nodes.worker(create_handlers(CallLog()))
        for name in nodes.nodes[:2]:
            nodes.kill(name)
        with pytest.raises(BrokerUnavailable):
            nodes.client.submit("echo", request_timeout=20)
        assert nodes.leader is None
        with pytest.raises(InvalidState, match=r"elect\(\)"):
            nodes.kill("leader")
        with pytest.raises(InvariantViolation, match="a leader"):
            nodes.elect()
        nodes.restart("n1")
        nodes.elect()
        assert nodes.client.wait(nodes.client.submit("echo", b"x").id, 30).result == b"x"


def test_power_loss_and_graceful_stop() -> None:
    with cluster(3) as nodes:
        nodes.worker(create_handlers(CallLog()))
        first = nodes.client.submit("echo", b"1")
        lost = nodes.lose_power("leader")
        assert nodes.client.wait(first.id, 60).result == b"1"
        nodes.restart(lost)
        nodes.advance(5)
        stopped = nodes.stop("leader")
        assert nodes.elect() != stopped
        with pytest.raises(InvalidState, match="not running"):
            nodes.kill(stopped)
        nodes.restart(stopped)
        with pytest.raises(InvalidState, match="already running"):
            nodes.restart(stopped)


def test_partitioned_leader_is_replaced() -> None:
    with cluster(3) as nodes:
        old = nodes.elect()
        nodes.partition([old, "client"])
        nodes.advance(10)
        new = nodes.elect()
        assert new != old
        with pytest.raises(BrokerUnavailable):
            nodes.client.submit("echo", request_timeout=10)
        nodes.heal()
        assert nodes.client.submit("echo").outcome == "created"


def test_partitioned_worker_loses_its_task() -> None:
    call_log = CallLog()
    with cluster(3, lease=5) as nodes:
        slow = nodes.worker(create_handlers(call_log), name="slow")
        submitted = nodes.client.submit("nap", b"8", retry=Retry(max_attempts=2))
        nodes.advance(1)
        nodes.partition([slow], nodes.nodes)
        nodes.worker(create_handlers(call_log), name="quick")
        info = nodes.client.wait(submitted.id, 60)
        assert (info.state, info.crashes) == ("completed", 1)
        nodes.heal()
        nodes.advance(10)
        assert nodes.client.get(submitted.id).fence == info.fence
        assert nodes.client.wait(nodes.client.submit("echo").id, 10).state == "completed"


def test_node_names_are_validated() -> None:
    with cluster(3) as nodes:
        with pytest.raises(InvalidRequest, match="leader"):
            nodes.kill("n9")
        with pytest.raises(InvalidRequest, match="two groups"):
            nodes.partition(["n1"], ["n1", "n2"])
        worker = nodes.worker(create_handlers(CallLog()))
        assert nodes.kill(worker) == worker.name
        assert not worker.is_up


def test_faults_are_repaired_before_the_final_checks() -> None:
    with cluster(3) as nodes:
        nodes.client.submit("echo")
        nodes.kill("leader")
        nodes.partition(["n1"], ["n2"])


# ---- violations are detected --------------------------------------------------------------------------


def test_diverging_node_is_detected() -> None:
    with pytest.raises(InvariantViolation, match="different state") as caught, cluster(3, seed=5) as nodes:  # noqa: PT012
        submitted = nodes.client.submit("echo")
        nodes.advance(1)
        store = nodes._runtime.hosts["n2"].store
        raw = store.txn.get(Table.TASKS, bytes.fromhex(submitted.id.replace("-", "")))
        assert raw is not None
        store.txn.put(Table.TASKS, b"\0" * 16, raw)
    assert any("seed=5" in note for note in caught.value.__notes__)


def test_lost_task_is_detected() -> None:
    with pytest.raises(InvariantViolation, match=r"bug in tq:\nlost"), cluster(1) as nodes:  # noqa: PT012
        submitted = nodes.client.submit("echo")
        store = nodes._runtime.hosts["n1"].store
        store.txn.delete(Table.TASKS, bytes.fromhex(submitted.id.replace("-", "")))
        nodes._runtime.effects.digests.clear()
        nodes._history.records.reads.clear()


def test_final_checks_can_be_disabled() -> None:
    with cluster(3, check=False) as nodes:
        nodes._runtime.hosts["n2"].store.txn.put(Table.TASKS, b"\0" * 16, b"nonsense")


def test_worker_killed_before_an_asyncio_handler_starts() -> None:
    app, calls = App(runtime="asyncio"), []

    @app.task(name="child")
    async def child() -> None:
        calls.append("child")

    @app.task(name="parent")
    def parent() -> None:
        child.options(idempotency_key="child").submit()

    with cluster(3, lease=5) as nodes:
        nodes.use(app)
        nodes.worker(app, name="first").kill("handled")
        handle = parent.submit()
        nodes.run_until_idle()
        nodes.worker(app, name="second")
        nodes.run_until_done()
        assert (handle.status().crashes, calls) == (1, ["child"])
