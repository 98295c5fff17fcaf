"""The page in the broker's place: it listens, the first visitor starts what answers, and that ends with it."""

from __future__ import annotations

import os
import signal

import psutil

from tests.integration.cluster.http import WebServer
from tests.integration.cluster.processes import Broker, Sandbox, eventually


def with_page(ground: Sandbox, **http: str) -> tuple[Broker, WebServer]:
    web = WebServer(ground, "")
    broker = ground.broker({"http": {"listen": web.address, **http}})
    web.process = broker
    return broker, web


def children(broker: Broker) -> list[psutil.Process]:
    return psutil.Process(broker.pid).children()


def test_who_comes_first_starts_it(ground: Sandbox) -> None:
    broker, web = with_page(ground, hosts="tq.example, other")
    broker.start_ready()
    assert children(broker) == [], "a page that nobody looks at costs nothing"
    assert web.request("GET", "//").status == 200
    (child,) = children(broker)
    assert web.request("GET", "/queues", Host="tq.example").status == 200
    assert web.request("GET", "/queues", Host="evil.example").status == 421
    (node,) = web.request("GET", "/cluster").json["nodes"]
    assert node["page"] == f"http://{web.address}"
    child.kill()
    child.wait(10)
    eventually("another one answers", lambda: web.is_serving("/queues"), broker, 40)
    (child,) = children(broker)
    assert broker.stop() == 0
    assert not child.is_running()


def test_it_ends_with_a_broker_that_was_killed(ground: Sandbox) -> None:
    broker, web = with_page(ground)
    broker.start_ready()
    assert web.request("GET", "/queues").status == 200
    (child,) = children(broker)
    os.kill(broker.pid, signal.SIGKILL)
    child.wait(10)
    broker.wait(10)
    broker.start_ready()
    assert web.request("GET", "/queues").status == 200


def test_a_taken_port_is_no_reason_to_stay_away(ground: Sandbox) -> None:
    broker, web = with_page(ground)
    broker.start_ready()
    other = ground.broker({"http": {"listen": web.address}}, "other")
    other.start()
    assert other.wait(20) == 1
    assert "http.listen" in other.tail()
    none = ground.broker({"http": {"listen": ""}}, "none")
    none.start_ready()
