"""A real broker's limits: the largest payloads, too many requests or connections, and slow readers."""

import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.integration.cluster.processes import SHORT_LEASES, Sandbox, Wire
from tq import Client, TaskSpec, limits
from tq.errors import PayloadTooLarge
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m


def test_maximum_payload_and_result_sizes(client: Client, queue: str) -> None:
    payload = b"p" * limits.PAYLOAD_BYTES_MAX
    result = b"r" * limits.RESULT_BYTES_MAX
    task = client.submit("t", payload, queue=queue)
    with client.register_worker(["t"], [queue]) as session:
        grant = session.claim()[0]
        assert grant.spec.payload == payload
        assert session.complete(grant, result) == "applied"
        with pytest.raises(PayloadTooLarge) as caught:
            session.complete(grant, result + b"r")
        assert caught.value.detail["bound"] == limits.RESULT_BYTES_MAX
    assert client.wait(task.id, 5).result == result
    assert client.get(task.id, parts=1).payload == payload
    assert client.get(task.id, parts=2).result == result
    with pytest.raises(PayloadTooLarge) as caught:
        client.submit("t", payload + b"p", queue=queue)
    assert caught.value.detail["bound"] == limits.PAYLOAD_BYTES_MAX


def test_claims_of_large_tasks_are_limited_to_one_frame(client: Client, queue: str) -> None:
    payload = b"p" * (4 * limits.MIB)
    ids = [client.submit("t", payload, queue=queue).id for _ in range(5)]
    with client.register_worker(["t"], [queue]) as session:
        claimed: list[str] = []
        while len(claimed) < 5:
            grants = session.claim(5)
            assert 1 <= len(grants) <= 3
            claimed += [grant.id for grant in grants]
            session.complete_many([(grant, payload) for grant in grants])
    assert claimed == ids


def test_flood_beyond_the_brokers_queue_is_delayed_and_not_rejected(sandbox: Sandbox) -> None:
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    wires = [Wire(broker.address) for _ in range(25)]
    count = limits.REQUESTS_IN_FLIGHT_MAX - 100
    broker.pause()  # All requests then arrive before the broker reads any.
    ids = {}
    for number, wire in enumerate(wires):
        for rid in range(1, count + 1):
            ids[number, rid] = uuid.uuid4().bytes
        wire.send(*(m.SubmitTask(rid, [encode(Spec(ids[number, rid], "t", b""))]) for rid in range(1, count + 1)))
    broker.resume()
    assert len(ids) > limits.PROPOSER_QUEUE_COMMANDS_MAX
    for wire in wires:
        with wire:
            assert all(isinstance(reply, m.SubmitReply) for reply in wire.receive(count))
    with Client(broker.address) as client:
        stored = {uuid.UUID(task.id).bytes for task in client.list_all()}
    assert stored == set(ids.values())


def test_client_reconnects_after_the_connection_limit_rejects_it(sandbox: Sandbox) -> None:
    broker = sandbox.broker({**SHORT_LEASES, "limits": {"connections_max": 1, "disk_free_min_bytes": 0}})
    broker.start_ready()
    with Client(broker.address) as first:
        first.submit("t", queue="q")
        with Client(broker.address, timeout=20) as second, ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(second.submit, "t", queue="q")
            with pytest.raises(TimeoutError):
                waiting.result(0.7)
            assert first.stats()["connections"] == 1
            first.close()
            assert waiting.result(15).outcome == "created"
        with Client(broker.address, timeout=0.5) as third:
            assert third.stats()["connections"] == 1


def test_slow_event_subscriber_is_dropped_and_notified(sandbox: Sandbox) -> None:
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    with Wire(broker.address, receive_bytes=64 * limits.KIB) as slow, Client(broker.address) as client:
        slow.send(m.Subscribe(1, None, None))
        slow.receive(1)
        assert client.stats()["subscriptions"] == 1
        long_queue = "x" * limits.NAME_CHARS_MAX  # Each event contains the queue name.
        for _ in range(200):
            client.submit_many([TaskSpec("t", queue=long_queue) for _ in range(1_000)])
            if client.stats()["subscriptions"] == 0:
                break
        assert client.stats()["subscriptions"] == 0
        events = slow.receive(1)
        while not events[-1].last:
            events = slow.receive(1)
        assert client.stats()["connections"] == 2, "the subscriber's connection must stay open"
