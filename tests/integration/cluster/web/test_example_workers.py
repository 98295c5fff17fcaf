"""The example workers in JavaScript and Go, with a handler that waits until the test releases it or it is stopped."""

import http.client
import subprocess
import threading
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import attrs
import pytest

from tests.integration.cluster.http import WebServer, start_web_server
from tests.integration.cluster.processes import ROOT, Process, Sandbox, eventually
from tests.support.programs import program

EXAMPLES = ROOT / "docs" / "examples"
JS_HANDLER = "async function countWords({text}, signal) {\n"
GO_HANDLER = "func handle(ctx context.Context, task *task) (string, error) {\n"


class Balancer(ThreadingHTTPServer):
    """Forwards requests, except that ``/gate`` waits for ``gate``, and the next ``hangs`` heartbeats never return."""

    def __init__(self, web: WebServer) -> None:
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.web = web
        self.address = f"127.0.0.1:{self.server_port}"
        self.has_started, self.gate = threading.Event(), threading.Event()
        self.hangs = 0
        self.heartbeats = 0


class Forwarder(BaseHTTPRequestHandler):
    server: Balancer

    def do_POST(self) -> None:
        server, status, reply = self.server, 200, b""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with suppress(OSError, http.client.HTTPException):  # The worker or the web server may have exited.
            if self.path.endswith("/gate"):
                server.has_started.set()
                server.gate.wait()
            elif self.path.endswith("/heartbeats") and server.hangs:
                server.hangs -= 1
                self.rfile.read()  # This returns when the worker gives up.
                return
            else:
                server.heartbeats += self.path.endswith("/heartbeats")
                response = server.web.request(self.command, f"/{self.path}", body=body)
                status, reply = response.status, response.body
            self.send_response_only(status)
            self.end_headers()
            self.wfile.write(reply)

    def do_DELETE(self) -> None:
        self.do_POST()


@attrs.frozen
class Example:
    argv: list[str]
    task: dict[str, Any]
    result: object


def prepare_javascript(folder: Path, address: str) -> Example:
    source = (EXAMPLES / "multi_tenant" / "words.mjs").read_text().replace("127.0.0.1:8080", address)
    wait = 'await fetch(`${api}/gate`, {method: "POST", signal});\n'
    (folder / "words.mjs").write_text(source.replace(JS_HANDLER, JS_HANDLER + wait))
    task = {"type": "count_words", "queue": "documents.node", "payload": {"text": "a b"}}
    return Example([program("node"), str(folder / "words.mjs"), "work"], task, 2)


def prepare_go(folder: Path, address: str) -> Example:
    source = (EXAMPLES / "worker.go").read_text().replace("127.0.0.1:8080", address)
    wait = 'call(ctx, "POST", "/gate", nil, nil)\n'
    (folder / "worker.go").write_text(source.replace(GO_HANDLER, GO_HANDLER + wait))
    subprocess.run([program("go"), "build", "worker.go"], cwd=folder, check=True)
    return Example([str(folder / "worker")], {"type": "upper", "queue": "default", "payload": "why"}, "WHY")


@attrs.frozen
class BusyWorker:
    """A worker whose handler is waiting at the gate with the task ``id``."""

    example: Example
    process: Process
    balancer: Balancer
    id: str

    def wait_for_heartbeats(self) -> None:
        """Wait until the worker has acted on the response to a new heartbeat."""
        count = self.balancer.heartbeats + 2
        eventually("heartbeats arrive", lambda: self.balancer.heartbeats >= count, self.process)

    def finish(self) -> None:
        self.balancer.gate.set()
        task = self.balancer.web.request("GET", f"/tasks/{self.id}?wait=30").json
        assert (task["state"], task.get("result"), task["crashes"]) == ("completed", self.example.result, 0)


@pytest.fixture
def web(sandbox: Sandbox) -> WebServer:
    broker = sandbox.broker({"leases": {"lease_ms": 15_000, "heartbeat_ms": 500}})
    broker.start_ready()
    return start_web_server(sandbox, broker)


@pytest.fixture(params=[prepare_javascript, prepare_go], ids=["javascript", "go"])
def worker(request: pytest.FixtureRequest, sandbox: Sandbox, web: WebServer) -> Iterator[BusyWorker]:
    with Balancer(web) as balancer:
        example = request.param(sandbox.folder, balancer.address)
        threading.Thread(target=balancer.serve_forever).start()
        try:
            process, id = sandbox.process("example", example.argv), web.submit(**example.task)
            process.environ.pop("TQ_URL", None)
            process.start()
            eventually("the handler has started", balancer.has_started.is_set, process)
            yield BusyWorker(example, process, balancer, id)
        finally:
            balancer.gate.set()
            balancer.shutdown()


def test_hung_heartbeats_do_not_cost_the_lease(worker: BusyWorker) -> None:
    worker.balancer.hangs = 2
    worker.wait_for_heartbeats()
    assert worker.balancer.hangs == 0
    worker.finish()


def test_cancellation_stops_the_handler(worker: BusyWorker, web: WebServer) -> None:
    worker.balancer.has_started.clear()
    following = attrs.evolve(worker, id=web.submit(**worker.example.task))
    assert web.request("POST", f"/tasks/{worker.id}/cancel").status < 300
    eventually("the next task has started", worker.balancer.has_started.is_set, worker.process)
    assert web.request("GET", f"/tasks/{worker.id}").json["state"] == "cancelled"
    following.finish()


@pytest.mark.parametrize("is_idle", [False, True], ids=["busy", "idle"])
def test_drained_worker_finishes_its_task_and_exits(worker: BusyWorker, web: WebServer, is_idle: bool) -> None:
    if is_idle:
        worker.finish()
    (session,) = web.request("GET", "/workers").json["items"]
    assert web.request("POST", f"/workers/{session['name']}/drain").status < 300
    if not is_idle:
        later = web.submit(**worker.example.task)
        worker.wait_for_heartbeats()
        worker.finish()
    assert worker.process.wait(30) == 0, worker.process.tail()
    assert web.request("GET", "/workers").json["items"] == []
    assert is_idle or web.request("GET", f"/tasks/{later}").json["state"] == "pending"
