"""Completion hooks with real brokers and workers. ``TQ_LONG=1`` uses more tasks and failures."""

import os

import attrs
import pytest

from tests.integration.cluster.processes import ROOT, SHORT_LEASES, eventually, start_all
from tests.integration.cluster.tasks.failover import Cluster
from tests.integration.cluster.tasks.hook_tasks import convert
from tq import Client, PermissionDenied

MODULE = "tests.integration.cluster.tasks.hook_tasks"
ROUNDS, TASKS = (6, 1_000) if os.environ.get("TQ_LONG") else (1, 100)


@pytest.fixture
def start_worker(sandbox, tmp_path):
    (tmp_path / "calls").touch()

    def start(brokers, *arguments, **environ):
        environ["HOOK_CALLS"] = str(tmp_path / "calls")
        name = f"worker-{len(sandbox.processes)}"
        worker = sandbox.worker(brokers, MODULE, *arguments, name=name, path=[ROOT], environ=environ)
        worker.start()
        return worker

    return start


def read_calls(directory):
    """Return the set of the hook's calls, without a line that is still being written."""
    return set((directory / "calls").read_text().split("\n")[:-1])


def wait_for_calls(directory, count, worker):
    eventually(f"the hook has had {count} calls", lambda: len(read_calls(directory)) >= count, worker, 240)


@pytest.mark.timeout(600)
def test_no_hook_is_lost_when_leaders_and_workers_are_killed(sandbox, tmp_path, start_worker):
    settings = {**SHORT_LEASES, "cluster": {"profile": "fast"}}
    cluster = Cluster(sandbox, sandbox.brokers(3, settings))
    start_all(cluster.nodes)
    worker, numbers = start_worker(cluster.addresses), {}
    with Client(cluster.addresses, timeout=120) as client:
        eventually("the hook is declared", lambda: bool(client.hooks()), worker, 120)
        blocker = client.submit("unserved", queue="idle")
        for _ in range(ROUNDS):
            call_count = len(read_calls(tmp_path))
            for options in ({}, {"delay": 3_600}, {"depends_on": [blocker.id], "deadline": 0.5}):
                specs = [attrs.evolve(convert.spec(number), **options) for number in range(TASKS)]
                numbers |= {task.id: number for number, task in enumerate(client.submit_many(specs))}
            wait_for_calls(tmp_path, call_count + 1, worker)
            worker.kill()
            client.cancel_where(queue="documents", state="scheduled")
            leader = cluster.kill_leader()
            worker = start_worker(cluster.addresses)
            leader.start()
            wait_for_calls(tmp_path, len(numbers), worker)
        states = {task.id: task.state for task in client.list_all(queue="documents")}
        hooks = [task.headers["tq-hook"] for task in client.list_all(queue="hooks")]
    assert sorted(hooks) == sorted(numbers)
    assert read_calls(tmp_path) == {
        f"{id} {states[id]} {2 * number if states[id] == 'completed' else None} {number}"
        for id, number in numbers.items()
    }


def test_restricted_keys_declare_list_and_remove_only_their_own_hooks(sandbox, tmp_path, start_worker):
    broker = sandbox.broker()
    broker.start_ready()
    with Client(broker.address) as admin:

        def key(name, role, *queues):
            return admin.create_key(name, role, queues=queues).key

        denied = start_worker(broker, "--queues", "staging", TQ_API_KEY=key("denied", "worker", "staging"))
        allowed = key("allowed", "worker", "staging", "hooks")
        worker = start_worker(broker, "--queues", "staging,hooks", TQ_API_KEY=allowed, HOOK_EXECUTOR="process")
        eventually("the hook is declared", lambda: bool(admin.hooks()), worker, 120)
        assert [hook.queue for hook in admin.hooks()] == ["hooks", "staging"]
        id = admin.submit_spec(convert.options(queue="staging").spec(4)).id
        eventually("the hook has run", lambda: read_calls(tmp_path) == {f"{id} completed 8 4"}, worker, 120)
        assert denied.wait(120) != 0
        assert "hooks" in denied.tail()
        with Client(broker.address, api_key=key("viewer", "viewer")) as viewer, pytest.raises(PermissionDenied):
            viewer.remove_hooks("convert")
        with Client(broker.address, api_key=key("operator", "operator", "hooks")) as operator:
            assert [hook.queue for hook in operator.hooks() + operator.remove_hooks("convert")] == ["hooks"] * 2
        assert [hook.queue for hook in admin.hooks()] == ["staging"]
