"""What the CLI, the metrics, the web UI and ``/scale`` report about tasks that named limits block."""

import json
from collections.abc import Iterator

import pytest

from tests.integration.cluster.http import WebServer, start_web_server
from tests.integration.cluster.processes import Broker, Sandbox, tq_within
from tq import Client
from tq.model.enums import Feature

LONG_LEASES = {"leases": {"lease_ms": 600_000, "heartbeat_ms": 200_000, "session_ms": 600_000}}


@pytest.fixture(scope="module")
def broker(shared_sandbox: Sandbox) -> Broker:
    broker = shared_sandbox.broker(LONG_LEASES)
    broker.start_ready()
    return broker


@pytest.fixture(scope="module")
def web(shared_sandbox: Sandbox, broker: Broker) -> WebServer:
    return start_web_server(shared_sandbox, broker)


@pytest.fixture
def client(broker: Broker) -> Iterator[Client]:
    with Client(broker.address) as client:
        yield client


def tq(broker: Broker, *arguments: str) -> str:
    return tq_within(*arguments, brokers=broker.address).stdout


def start_tasks(client: Client, queue: str) -> int:
    """Claim as many tasks as the limits allow, and return their number."""
    return len(client.register_worker(["t", Feature.LIMITS], [queue]).claim(10, wait=30))


def scale(web: WebServer, queue: str) -> tuple[int, int, int]:
    counts = web.request("GET", f"/scale?queue={queue}").json
    return counts["ready"], counts["blocked"], counts["backlog"]


def test_cost_and_key_of_a_submission_are_charged_and_reported(
    broker: Broker, web: WebServer, client: Client, queue: str
) -> None:
    client.set_limit(queue, rate="1000/100d burst 1")
    tq(broker, "submit", "--type", "t", "--queue", queue, "--limit", f"{queue}=700@a b")
    id = web.submit("t", queue, limits=[{"name": queue, "key": "a b", "cost": 700}])
    assert start_tasks(client, queue) == 1

    (key,) = json.loads(tq(broker, "limits", "show", queue, "-o", "json"))["keys"]
    assert (key["key"], key["used"], key["running"], key["waiting"], key["is_open"]) == ("a b", 700, 1, 1, False)
    limit = client.explain(id).facts["limit"]
    assert (limit["limit"], limit["key"], limit["is_paused"]) == (queue, "a b", False)
    assert limit["opens_in_ms"] == pytest.approx(70 * 86_400_000, rel=0.001)
    assert f"tq limits show {queue} --key 'a b'" in tq(broker, "explain", id)
    assert f'href="/limits/{queue}?key=a+b"' in web.request("GET", f"//tasks/{id}").body.decode()
    assert scale(web, queue) == (0, 1, 1)
    metrics = broker.http("/metrics")[1].splitlines()
    assert f'tq_limit_units_total{{event="charged",name="{queue}"}} 700.0' in metrics
    assert f'tq_limit_waiting{{name="{queue}"}} 1.0' in metrics


def test_backlog_follows_the_free_slots_and_the_pause(
    broker: Broker, web: WebServer, client: Client, queue: str
) -> None:
    client.set_limit(queue, concurrency=2)
    ids = [web.submit("t", queue, limits=[{"name": queue}]) for _ in range(5)]
    assert scale(web, queue) == (2, 3, 2)
    assert start_tasks(client, queue) == 2
    assert scale(web, queue) == (0, 3, 2)
    client.set_limit(queue, concurrency=4)
    assert scale(web, queue) == (2, 1, 4)
    client.pause_limit(queue, 3600)
    assert scale(web, queue) == (0, 3, 2)
    assert client.explain(ids[-1]).facts["limit"]["is_paused"]
    assert f'tq_limit_paused{{name="{queue}"}} 1.0' in broker.http("/metrics")[1].splitlines()


def test_doctor_reports_a_name_until_it_is_declared(broker: Broker, client: Client, queue: str) -> None:
    client.submit("t", queue=queue, limits=[("misspelled", None, 1)])
    assert "tq limits set misspelled" in tq(broker, "doctor")
    client.set_limit("misspelled", rate="1/s")
    assert "misspelled" not in tq(broker, "doctor")
