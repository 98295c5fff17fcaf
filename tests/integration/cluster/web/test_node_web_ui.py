"""The broker's built-in web UI. Its process starts on the first request and exits with the broker."""

import os
import signal
from contextlib import suppress

import psutil

from tests.integration.cluster.http import WebServer
from tests.integration.cluster.processes import Broker, Sandbox, eventually


def make_broker_with_web_ui(sandbox: Sandbox, **http: str) -> tuple[Broker, WebServer]:
    web = WebServer(sandbox, "")
    broker = sandbox.broker({"http": {"listen": web.address, **http}})
    web.process = broker
    return broker, web


def children(broker: Broker) -> list[psutil.Process]:
    """Return the web processes. In a checkout, a starting broker also runs `git` to find its revision."""
    found = []
    for child in psutil.Process(broker.pid).children():
        with suppress(psutil.NoSuchProcess):
            if "web" in child.cmdline():
                found.append(child)
    return found


def test_first_request_starts_the_web_process(sandbox: Sandbox) -> None:
    broker, web = make_broker_with_web_ui(sandbox, hosts="tq.example, other")
    broker.start_ready()
    assert children(broker) == [], "the web process must not start before a request"
    assert web.request("GET", "//").status == 200
    (child,) = children(broker)
    assert web.request("GET", "/queues", Host="tq.example").status == 200
    assert web.request("GET", "/queues", Host="evil.example").status == 421
    (node,) = web.request("GET", "/cluster").json["nodes"]
    assert node["page"] == f"http://{web.address}"
    child.kill()
    child.wait(10)
    eventually("a new web process responds", lambda: web.is_serving("/queues"), broker, 40)
    (child,) = children(broker)
    assert broker.stop() == 0
    assert not child.is_running()


def test_web_process_exits_when_the_broker_is_killed(sandbox: Sandbox) -> None:
    broker, web = make_broker_with_web_ui(sandbox)
    broker.start_ready()
    assert web.request("GET", "/queues").status == 200
    (child,) = children(broker)
    os.kill(broker.pid, signal.SIGKILL)
    child.wait(10)
    broker.wait(10)
    broker.start_ready()
    assert web.request("GET", "/queues").status == 200


def test_port_in_use_is_reported_and_the_listener_can_be_disabled(sandbox: Sandbox) -> None:
    broker, web = make_broker_with_web_ui(sandbox)
    broker.start_ready()
    other = sandbox.broker({"http": {"listen": web.address}}, "other")
    other.start()
    assert other.wait(20) == 1
    assert "http.listen" in other.tail()
    disabled = sandbox.broker({"http": {"listen": ""}}, "none")
    disabled.start_ready()
