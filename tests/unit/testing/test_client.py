"""The blocking client of a simulation: its operations, and waits that advance virtual time."""

import pytest
import trio

from tests.unit.testing.handlers import CallLog, create_handlers
from tq import BrokerUnavailable, ClientMiddleware, Conflict, NotFound, Retry, StaleFence, TaskSpec, WaitTimeout
from tq.client.effects import Operation
from tq.testing import MemoryBroker, cluster, memory_broker
from tq.testing.history import HistoryRecorder

DAY = 86_400


def test_client_supports_the_real_operations() -> None:
    with memory_broker() as broker:
        client = broker.client
        broker.worker(create_handlers(CallLog()))
        one = client.submit("echo", b"1", idempotency_key="k")
        assert client.submit("echo", b"1", idempotency_key="k").id == one.id
        with pytest.raises(Conflict):
            client.submit("echo", b"2", idempotency_key="k")
        many = client.submit_many([TaskSpec("echo", str(number).encode()) for number in range(1_200)])
        assert {item.outcome for item in many} == {"created"}
        broker.run_until_idle()
        assert client.wait(one.id, 5).result == b"1"
        assert client.get(one.id, linearizable=True).state == "completed"
        assert client.explain(one.id).why
        assert len(list(client.list_all(state="completed"))) == 1_201
        dead = client.submit("fail", b"", retry=Retry(max_attempts=1))
        broker.run_until_idle()
        assert client.retry_where(state="dead").done == 1
        broker.run_until_idle()
        assert client.retry(dead.id) == "pending"
        broker.run_until_idle()
        assert client.purge(dead.id) == "dead"
        with pytest.raises(NotFound):
            client.get(dead.id)
        assert client.purge_where(state="completed").done == 1_201
        assert client.queues() is not None
        assert client.last_index > 0
        assert client.cluster_id


def test_wait_times_out_in_virtual_time() -> None:
    with memory_broker() as broker:
        submitted = broker.client.submit("echo")
        started = broker.now
        with pytest.raises(WaitTimeout, match="after 300 s"):
            broker.client.wait(submitted.id, 300)
        assert 299 < (broker.now - started).total_seconds() < 302


def test_untimed_wait_fails_when_quiescent() -> None:
    with memory_broker() as broker:
        submitted = broker.client.submit("echo")
        with pytest.raises(WaitTimeout, match="Is there a worker for this type and queue"):
            broker.client.wait(submitted.id)


@pytest.mark.parametrize("delay", [100, 10_000])
def test_untimed_wait_includes_delayed_tasks(delay: int) -> None:
    with memory_broker() as broker:
        broker.worker(create_handlers(CallLog()))
        submitted = broker.client.submit("echo", b"x", delay=delay)
        assert broker.client.wait(submitted.id).result == b"x"


def test_long_wait_skips_time_without_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = []
    called = HistoryRecorder.begin_request
    monkeypatch.setattr(
        HistoryRecorder, "begin_request", lambda self, make: requests.append(make) or called(self, make)
    )
    with memory_broker() as broker:
        broker.worker(create_handlers(CallLog()))
        client, started = broker.client, broker.now
        submitted = client.submit("echo", b"x", delay=14 * DAY)
        with pytest.raises(WaitTimeout, match="still scheduled"):
            client.wait(submitted.id, 13 * DAY)
        assert (broker.now - started).total_seconds() == pytest.approx(13 * DAY, abs=1)
        assert client.wait(submitted.id).result == b"x"

        async def wait() -> None:
            later, sooner = client.submit("echo", b"y", delay=14 * DAY), client.submit("echo", delay=DAY)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(broker.async_client.wait, later.id)
                assert (await broker.async_client.wait(sooner.id, 2 * DAY)).state == "completed"
                await broker.async_client.cancel(later.id)

        trio.run(wait)
        assert (broker.now - started).total_seconds() == pytest.approx(15 * DAY, abs=1), "a wait ends with its task"
    assert len(requests) < 40


def test_events_are_delivered() -> None:
    with memory_broker() as broker:
        broker.worker(create_handlers(CallLog()))
        with broker.client.events(timeout=5) as events:
            submitted = broker.client.submit("nap", b"60")
            seen = [event.kind for event in events]
            assert seen == ["created", "started"], "the next one is behind the time-out"
            broker.advance(60)
            assert [event.kind for event in events] == ["completed"]
        with broker.client.events(submitted.id) as events:
            assert list(events) == [], "without a time-out it ends where nothing can happen"


def test_test_can_run_its_own_session() -> None:
    with memory_broker(lease=10) as broker:
        client = broker.client
        session = client.register_worker(["echo"])
        submitted = client.submit("echo", b"x")
        [grant] = session.claim(wait=5)
        assert grant.spec.payload == b"x"
        broker.advance(4)
        session.heartbeat()
        broker.advance(8)
        assert client.get(submitted.id).state == "running", "its lease was renewed"
        broker.advance(8)
        assert client.get(submitted.id).state == "pending", "nobody has renewed it"
        with pytest.raises(StaleFence):
            session.complete(grant, b"late")
        other = client.register_worker(["echo"])
        [again] = other.claim(wait=5)
        assert (again.crashes, again.fence > grant.fence) == (1, True)
        assert other.complete(again, b"y") == "applied"
        assert client.wait(submitted.id, 5).result == b"y"
        other.close()


def test_claim_waits_in_virtual_time() -> None:
    with memory_broker() as broker:
        session = broker.client.register_worker(["echo"])
        broker.client.submit("echo", delay=20)
        started = broker.now
        assert len(session.claim(wait=60)) == 1
        assert 19 < (broker.now - started).total_seconds() < 22
        assert session.claim(wait=0) == []


def test_client_without_brokers_times_out() -> None:
    with cluster(3) as nodes:
        for name in nodes.nodes:
            nodes.kill(name)
        started = nodes.now
        with pytest.raises(BrokerUnavailable):
            nodes.client.stats(timeout=7)
        assert 6 < (nodes.now - started).total_seconds() < 8
        for name in nodes.nodes:
            nodes.restart(name)
        assert nodes.client.submit("echo").outcome == "created"


def test_additional_client_applies_middleware() -> None:
    class Traced(ClientMiddleware):
        def before_submit(self, spec: TaskSpec) -> TaskSpec:
            verbs.append("before")
            return spec

        def around[T](self, verb: str, steps: Operation[T]) -> Operation[T]:
            verbs.append(verb)
            return (yield from steps)

    verbs: list[str] = []
    with memory_broker() as broker:
        client = broker.new_client(middleware=[Traced()], timeout=3)
        client.submit("echo")
        client.stats()
        assert verbs == ["submit", "before", "stats"]


def test_closed_client_rejects_requests() -> None:
    with memory_broker() as broker:
        client = broker.new_client()
        client.submit("echo")
        client.close()
        client.close()
        with pytest.raises(BrokerUnavailable, match="closed"):
            client.submit("echo")


def test_large_payloads_are_delivered() -> None:
    with memory_broker() as broker:
        broker.worker(create_handlers(CallLog()))
        payload = b"x" * 900_000
        submitted = [broker.client.submit("echo", payload) for _ in range(3)]
        assert [broker.client.wait(one.id, 10).result for one in submitted] == [payload] * 3


def jobs_of(broker: MemoryBroker) -> int:
    return int(broker.client.stats()["connections"])


def test_connections_close_with_their_owners() -> None:
    with memory_broker() as broker:
        client = broker.new_client()
        client.stats()
        worker = broker.worker(create_handlers(CallLog()))
        broker.advance(1)
        before = jobs_of(broker)
        client.close()
        worker.stop()
        broker.advance(1)
        assert jobs_of(broker) == before - 3
