"""The web UI under a proxy's path prefix, and its links to logs."""

import re

import pytest

from tests.integration.cluster.http import WebServer, start_web_server
from tests.integration.cluster.processes import Broker, Sandbox, tq

LOGS = "https://logs.example/?q={id}+{worker}&from={time_ms}"


@pytest.fixture(scope="module")
def web(shared_sandbox: Sandbox, shared_broker: Broker) -> WebServer:
    shared_sandbox.worker(shared_broker, "tq.samples").start()
    return start_web_server(shared_sandbox, shared_broker, "--path-prefix", "/ops/tq", "--log-url", LOGS)


@pytest.mark.parametrize("path", ["/", "/tasks", "/queues/default", "/crons", "/cluster", "/nothing"])
def test_all_links_use_the_prefix(web: WebServer, path: str) -> None:
    stripped, unstripped = web.request("GET", f"/{path}"), web.request("GET", f"//ops/tq{path}")
    assert stripped.status == unstripped.status
    addresses = re.findall(r'(?:href|src|action)="(/[^"]*)"', unstripped.body.decode())
    assert all(address.startswith("/ops/tq/") for address in addresses)
    assert addresses or path == "/nothing"


def test_redirects_and_cookies_use_the_prefix(web: WebServer) -> None:
    response = web.request("POST", "//ops/tq/do/pause_queue", body=b"name=q&back=/queues")
    assert (response.status, response.headers["location"]) == (303, "/ops/tq/queues")
    assert "Path=/ops/tq/;" in response.headers["set-cookie"]
    assert web.request("GET", "//ops/tq/search?q=q").headers["location"] == "/ops/tq/queues/q"
    assert web.request("GET", "//ops/tq/queues/", Accept="text/html").headers["location"] == "/ops/tq/queues"
    assert web.request("GET", "////evil.example/", Accept="text/html").headers["location"] == "/ops/tq/evil.example"
    assert web.request("GET", "//ops/tq").headers["location"] == "/ops/tq/"
    assert web.request("GET", "//ops/tq/api/v1/openapi.json").json["servers"] == [{"url": "/ops/tq/api/v1"}]


def test_task_links_to_its_logs(web: WebServer) -> None:
    id = web.submit("echo", "default")
    task = web.request("GET", f"/tasks/{id}?wait=20").json
    page = web.request("GET", f"//tasks/{id}").body.decode()
    link = f"https://logs.example/?q={id}+{task['worker']}&amp;from={task['started_at'] * 1000:.0f}"
    assert page.count(f'href="{link}"') == 2, "the summary and the attempt list must each have the link"


@pytest.mark.parametrize("option", ["--path-prefix=tq", "--path-prefix=/tq/", "--log-url=javascript:alert(1)"])
def test_invalid_options_are_rejected(option: str) -> None:
    completed = tq("web", option)
    assert completed.returncode != 0
    assert option.partition("=")[2] in completed.stderr


@pytest.mark.parametrize("prefix", ["/tasks", "/queues", "/api", "/static", "/do"])
def test_prefix_may_equal_one_of_the_routes(shared_sandbox: Sandbox, shared_broker: Broker, prefix: str) -> None:
    """Test proxies that strip the prefix, that keep it, and that send it in X-Forwarded-Prefix."""
    web = start_web_server(shared_sandbox, shared_broker, "--path-prefix", prefix)
    id = web.submit("t", "tasks")
    screens = {
        "/": "",
        "/tasks": "Tasks",
        f"/tasks/{id}": "t ",
        "/queues": "Queues",
        "/queues/mail": "mail",
        "/queues/~?name=tasks": "tasks",
    }
    for path, title in screens.items():
        responses = [web.request("GET", f"/{path}", X_Forwarded_Prefix=prefix), web.request("GET", f"/{prefix}{path}")]
        if path != "/":
            responses.append(web.request("GET", f"/{path}"))
        for response in responses:
            assert (response.status, f"<title>{title}" in response.body.decode()) == (200, True), path
    for root in ("/", f"/{prefix}"):
        assert web.request("GET", f"{root}/api/v1/tasks/{id}").json["id"] == id
        assert web.request("GET", f"{root}/static/page.css").status == 200
    assert f'href="{prefix}/queues/' in web.request("GET", "//queues").body.decode()
    web.process.stop()
