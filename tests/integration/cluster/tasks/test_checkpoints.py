"""Progress and checkpoints in each executor, across kills of the worker and the broker."""

from pathlib import Path

import pytest

from tests.integration.cluster.processes import SHORT_LEASES, Broker, Process, Sandbox, eventually
from tq.client.sync_client import Client

MODULE = "tests.integration.cluster.tasks.checkpoint_handlers"
ROOT = Path(__file__).parents[4]
KINDS = ("thread", "process", "trio", "asyncio")
WAIT_S = 60.0


@pytest.fixture
def broker(sandbox: Sandbox) -> Broker:
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    return broker


def start_worker(sandbox: Sandbox, broker: Broker, name: str) -> Process:
    worker = sandbox.worker(broker, MODULE, "--name", name, "--concurrency", "8", name=name, path=[ROOT])
    worker.start()
    return worker


def test_checkpoint_survives_worker_and_broker_kills(sandbox: Sandbox, broker: Broker) -> None:
    with Client(broker.address) as client:
        first = start_worker(sandbox, broker, "first")
        ids = {kind: client.submit(f"steps-{kind}", kind.encode()).id for kind in KINDS}

        def all_reported_progress() -> bool:
            infos = [client.get(id) for id in ids.values()]
            return all(info.progress is not None and info.progress.done == 2 for info in infos)

        eventually("each task reports its final progress", all_reported_progress, first, WAIT_S)
        for kind, id in ids.items():
            info = client.get(id)
            assert (info.state, info.checkpoint_bytes) == ("running", len(kind))
        first.kill()
        broker.kill()
        broker.start_ready()
        second = start_worker(sandbox, broker, "second")
        for kind, id in ids.items():
            finished = client.wait(id, WAIT_S)
            assert (finished.state, finished.result) == ("completed", kind.encode()), kind
            assert (finished.crashes, finished.attempt) == (1, 1)
            assert (finished.checkpoint_bytes, finished.progress) == (None, None)
        assert second.stop() == 0
