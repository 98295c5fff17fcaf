"""Client guarantees across a broker restart.

``tests/integration/conformance/test_clients.py`` tests the client API itself.
"""

import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.integration.cluster.processes import SHORT_LEASES, Broker, Sandbox
from tq import Client, TaskSpec
from tq.client.specs import Retry
from tq.errors import QueueFull

RESTART_TIMEOUT_S = 120.0
"""A timeout that is longer than a broker restart on a busy machine."""


@pytest.fixture(scope="module")
def shared_broker(shared_sandbox: Sandbox) -> Broker:
    """A broker with the default leases, because these tests' sessions send no periodic heartbeats."""
    broker = shared_sandbox.broker({"limits": SHORT_LEASES["limits"]})
    broker.start_ready()
    return broker


def kill_and_start(broker: Broker) -> None:
    broker.kill()
    broker.start_ready()


def test_queue_settings_survive_a_broker_kill(shared_broker: Broker, client: Client, queue: str) -> None:
    settings = client.set_queue(queue, max_length=1, retry=Retry(max_attempts=2))
    paused = client.pause(queue, "a test", by="ana").paused
    client.submit("t", queue=queue)
    kill_and_start(shared_broker)
    (row,) = [row for row in client.queues() if row.name == queue]
    assert row.settings.paused == paused
    assert (row.settings.max_length, row.settings.retry) == (settings.max_length, settings.retry)
    with pytest.raises(QueueFull):
        client.submit("t", queue=queue)
    with client.register_worker(["t"], [queue]) as session:
        assert session.claim() == []
        client.resume(queue)
        assert len(session.claim()) == 1


def test_calls_survive_a_broker_kill_without_duplicate_tasks(shared_broker: Broker, client: Client, queue: str) -> None:
    ids = [str(uuid.uuid4()) for _ in range(400)]
    with Client(shared_broker.address) as other, ThreadPoolExecutor(9) as pool:
        parked = other.register_worker(["late"], [queue])
        claim = pool.submit(parked.claim, 1, RESTART_TIMEOUT_S, timeout=RESTART_TIMEOUT_S)
        half = threading.Event()

        def submit(number: int) -> str:
            if number == 100:
                half.set()
            return client.submit("t", b"%d" % number, id=ids[number], queue=queue, timeout=RESTART_TIMEOUT_S).outcome

        outcomes = [pool.submit(submit, number) for number in range(400)]
        assert half.wait(RESTART_TIMEOUT_S)
        kill_and_start(shared_broker)
        results = [outcome.result(RESTART_TIMEOUT_S) for outcome in outcomes]
        assert set(results) <= {"created", "duplicate"}
        assert {task.id for task in client.list_all(queue=queue)} == set(ids)
        # The client resends the claim that was waiting when the broker died, with the same sequence number.
        late = client.submit("late", queue=queue)
        assert [grant.id for grant in claim.result(RESTART_TIMEOUT_S)] == [late.id]
        parked.close()


def test_session_survives_a_broker_restart(shared_broker: Broker, client: Client, queue: str) -> None:
    session = client.register_worker(["t"], [queue])
    client.submit_many([TaskSpec("t", queue=queue), TaskSpec("t", queue=queue)])
    first, second = session.claim(2)
    kill_and_start(shared_broker)
    assert session.heartbeat().lost == ()
    assert session.complete(first, b"1") == "applied"
    assert session.complete(first, b"1") == "already"
    kill_and_start(shared_broker)
    assert session.complete(first, b"1") == "already"
    assert session.fail(second, "no", permanent=True) == "applied"
    assert [client.get(task.id).state for task in (first, second)] == ["completed", "dead"]


def test_event_stream_survives_a_broker_restart(shared_broker: Broker, client: Client, queue: str) -> None:
    with client.events(timeout=20) as events:
        seen = ((event.kind, event.id) for event in events if event.queue == queue)
        before = client.submit("t", queue=queue)
        assert next(seen) == ("created", before.id)
        kill_and_start(shared_broker)
        after = client.submit("t", queue=queue)
        assert next(seen) == ("created", after.id)
