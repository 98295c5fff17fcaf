"""Batch tasks with real brokers and workers, some of which are killed."""

import pytest

from tests.integration.cluster.processes import ROOT, SHORT_LEASES, eventually
from tests.integration.cluster.tasks import batch_app
from tests.integration.cluster.tasks.batch_app import app
from tq import TaskFailed
from tq.limits import MIB


@pytest.fixture
def start_worker(sandbox, monkeypatch):
    """Return a function that starts a worker for a running broker, to which the app is connected."""
    broker = sandbox.broker({**SHORT_LEASES, "leases": {"lease_ms": 4_000, "heartbeat_ms": 400, "session_ms": 4_000}})
    broker.start_ready()
    monkeypatch.setattr(app, "brokers", broker.address)

    def start(name):
        worker = sandbox.worker(broker.address, batch_app.__name__, name=name, path=[ROOT])
        worker.start()
        return worker

    with app:
        yield start


def submit(task, items):
    return task.submit_many([(item,) for item in items])


def test_the_items_of_a_killed_worker_finish_in_halves_and_free_their_slot(sandbox, start_worker):
    worker = start_worker("first")
    release = sandbox.folder / "release"
    handles = submit(batch_app.hold, [str(release)] * 4)
    eventually("the batch runs", lambda: {handle.status().state for handle in handles} == {"running"}, worker)
    assert app.client.limits("slot")[0].running == 1
    worker.kill()
    release.touch()
    start_worker("second")
    assert all(handle.result(timeout=60) <= 2 for handle in handles)
    assert [handle.status().attempt for handle in handles] == [1] * 4
    assert app.client.limits("slot")[0].running == 0


def test_child_processes_isolate_bad_items_and_pass_large_inputs_and_results(start_worker):
    start_worker("only")
    first, bad, third, deadly = submit(batch_app.risky, ["good", "bad", "good", "exit"])
    # The inputs exceed what a grant carries, and the results together exceed a frame.
    chains = [batch_app.make.task(3 * MIB).then(batch_app.double).submit() for _ in range(3)]
    assert [len(chain.result(timeout=60)) for chain in chains] == [6 * MIB] * 3
    assert [handle.result(timeout=60) for handle in (first, third)] == [first.id, third.id]
    with pytest.raises(TaskFailed, match="ValueError"):
        bad.result(timeout=60)
    assert deadly.status().state != "completed"
