"""Current features work on the tasks that a release without those features has stored."""

from collections.abc import Callable

import pytest

from tests.integration.cluster.processes import ROOT, Broker, Sandbox, eventually
from tests.integration.upgrade import batch_workload, released
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.versions import HERE, SETTINGS, WAIT_S, run, use_version
from tq import Client, InvalidState

SUBMIT = """
import sys, tq
with tq.Client(sys.argv[1]) as client:
    print(client.submit({}, content_type="application/json").id)
"""


def stored_by(release: released.Release) -> Callable[..., object]:
    return pytest.mark.parametrize("old", [release], ids=[release.commit], indirect=True)


@pytest.fixture
def broker(sandbox: Sandbox, old: Old) -> Broker:
    broker = sandbox.broker(SETTINGS)
    use_version(broker, old)
    broker.start_ready()
    return broker


def submit(broker: Broker, old: Old, arguments: str) -> str:
    return run(SUBMIT.format(arguments), broker.address, old.code).strip()


def upgrade(broker: Broker) -> Client:
    broker.kill()
    use_version(broker, None)
    broker.start_ready()
    return Client(broker.address, timeout=WAIT_S)


@stored_by(released.FOURTH)
def test_backlog_runs_in_batches(sandbox: Sandbox, old: Old, broker: Broker) -> None:
    ids = [submit(broker, old, f"'measure', b'{{\"item\": {number}}}'") for number in (1, 2)]
    with upgrade(broker) as client:
        sandbox.worker(broker, batch_workload.__name__, path=[ROOT]).start()
        assert [client.wait(id, WAIT_S).result for id in ids] == [b"2", b"2"]


@stored_by(released.FIFTH)
def test_used_quota_still_blocks_a_task(sandbox: Sandbox, old: Old, broker: Broker) -> None:
    worker = sandbox.worker(broker, "quota_app:limited", name="old", path=[old.code, HERE])
    worker.start()
    first = submit(broker, old, "'bill', b'{}', queue='billing'")
    run(f"import sys, tq; tq.Client(sys.argv[1]).wait({first!r}, 30)", broker.address, old.code)
    blocked = submit(broker, old, "'bill', b'{}', queue='billing'")
    assert worker.stop() == 0
    with upgrade(broker) as client:
        worker = sandbox.worker(broker, "quota_app:limited", name="new", path=[HERE])
        worker.start()
        eventually(
            "the limit blocks the task",
            lambda: bool(client.workers() and client.limits("plan")[0].waiting),
            worker,
            WAIT_S,
        )
        assert client.states([first, blocked]) == ["completed", "pending"]
        assert worker.stop() == 0
        sandbox.worker(broker, "quota_app:unlimited", name="unlimited", path=[HERE]).start()
        assert client.wait(blocked, WAIT_S).state == "completed"


@stored_by(released.TENTH)
def test_scheduled_task_can_be_updated(sandbox: Sandbox, old: Old, broker: Broker) -> None:
    id = submit(broker, old, "'bill', b'{}', queue='billing', delay=3_600")
    with upgrade(broker) as client:
        client.update(id, delay=0, priority=9)
        sandbox.worker(broker, "quota_app:unlimited", path=[HERE]).start()
        task = client.wait(id, WAIT_S)
        assert (task.state, task.priority) == ("completed", 9)


@stored_by(released.NINTH)
def test_unrecorded_workflows_finish(sandbox: Sandbox, old: Old, broker: Broker) -> None:
    worker = sandbox.worker(broker, "staged_imports", "--queues", "default", name="old", path=[old.code, HERE])
    worker.start()
    program = "from staged_imports import *; print(build().submit().id, plan.submit().id)"
    submitted, returned = ids = run(program, broker.address, old.code).split()
    read_state = f"import sys, tq; print(tq.Client(sys.argv[1]).get({returned!r}).state)"
    eventually(
        "the task has returned its workflow", lambda: run(read_state, broker.address, old.code) == "waiting\n", worker
    )
    assert worker.stop() == 0
    with upgrade(broker) as client:
        for id in (submitted, returned):
            with pytest.raises(InvalidState):
                client.cancel_workflow(id)
        sandbox.worker(broker, "staged_imports", "--queues", "steps,default", path=[HERE]).start()
        assert [client.wait(id, WAIT_S).result for id in ids] == [b"6", b"6"]


@stored_by(released.NINTH)
def test_keyed_workflows_are_duplicates(old: Old, broker: Broker) -> None:
    program = "from staged_imports import *; print(*submit_tolerant())"
    ids = run(program, broker.address, old.code)
    upgrade(broker).close()
    assert run(program, broker.address, None) == ids
