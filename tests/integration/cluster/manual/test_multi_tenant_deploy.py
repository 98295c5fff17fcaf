"""The multi-tenant example's Node.js program behind a round-robin proxy, during a deploy that renames the quota."""

import http.client
import itertools
import json
import runpy
import shutil
import subprocess
import threading
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.integration.cluster.processes import ROOT, eventually, find_free_ports, start_all
from tests.support.programs import program
from tq import Client

EXAMPLE = ROOT / "docs" / "examples" / "multi_tenant"
WAIT_S = 120.0
WEEK_S = 7 * 24 * 3600


def send(address, method, path, body=None, headers=()):
    with closing(http.client.HTTPConnection(address, timeout=WAIT_S)) as connection:
        connection.request(method, path, body, dict(headers))
        response = connection.getresponse()
        return response.status, response.read()


class Handler(BaseHTTPRequestHandler):
    """Forwards each API request to the next node, and accepts the tenant's callbacks."""

    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.path, body))
        headers = [(name, value) for name, value in self.headers.items() if name.lower() != "host"]
        with suppress(ConnectionError):  # The test has ended.
            is_api = self.path.startswith("/api/")
            status, reply = (
                send(next(self.server.nodes), self.command, self.path, body, headers) if is_api else (200, b"")
            )
            self.send_response(status)
            self.send_header("Content-Length", str(len(reply)))
            self.end_headers()
            self.wfile.write(reply)

    do_GET = do_POST = forward

    def log_message(self, *_arguments):
        pass


@contextmanager
def round_robin(addresses):
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as proxy:
        proxy.nodes, proxy.requests = itertools.cycle(addresses), []
        threading.Thread(target=proxy.serve_forever).start()
        try:
            yield f"127.0.0.1:{proxy.server_port}", proxy.requests
        finally:
            proxy.shutdown()


@pytest.mark.timeout(600)
def test_documents_get_their_options_and_survive_a_renamed_quota(sandbox, monkeypatch):
    node_js = [program("node"), str(EXAMPLE / "words.mjs")]
    monkeypatch.setenv("DOCUMENTS_DB", str(sandbox.folder / "documents.db"))
    renamed = shutil.copytree(EXAMPLE, sandbox.folder / "renamed")
    source = renamed / "documents" / "tasks.py"
    source.write_text(source.read_text().replace("documents.daily", "documents.plan"))
    nodes, addresses = sandbox.brokers(3), [f"127.0.0.1:{port}" for port in find_free_ports(3)]
    for node, address in zip(nodes, addresses, strict=True):
        node.environ["TQ_HTTP__LISTEN"] = address
    start_all(nodes, WAIT_S)
    brokers, ids = ",".join(node.address for node in nodes), []
    with round_robin(addresses) as (proxy, requests), Client(brokers, timeout=WAIT_S) as client:
        database = runpy.run_path(str(EXAMPLE / "documents" / "database.py"))
        database["add_tenant"]("acme", f"http://{proxy}/callbacks")
        counter = sandbox.process("node", [*node_js, "work"], environ={"TQ_URL": f"http://{proxy}"})

        def start_worker(code):
            worker = sandbox.worker(brokers, "documents.tasks", name=code.name, path=[code])
            worker.start()
            eventually("the worker has registered", lambda: "session opened" in worker.tail(), worker, WAIT_S)
            return worker

        def submit_to_each_node():
            for _node in nodes:
                command = [*node_js, "submit", "acme", str(len(ids)), "two words"]
                ids.append(subprocess.check_output(command, env=counter.environ, timeout=WAIT_S, text=True).strip())
                assert send(proxy, "GET", f"/api/v1/tasks/{ids[-1]}")[0] == 200
                task = client.get(ids[-1])
                assert (task.queue, round(task.deadline_at - task.created_at)) == ("documents", WEEK_S)

        old, started_on = start_worker(EXAMPLE), datetime.now(UTC).date()
        client.pause_limit("documents.daily", 3600)
        submit_to_each_node()
        eventually(
            "the backlog has the old quota", lambda: client.limits("documents.daily")[0].waiting == 3, old, WAIT_S
        )
        new = start_worker(renamed)
        submit_to_each_node()
        old.stop()
        client.resume_limit("documents.daily")
        submit_to_each_node()
        counter.start()

        def bodies(wanted):
            return [json.loads(body) for path, body in list(requests) if path == wanted]

        eventually(
            "each document has a callback",
            lambda: len({body["document"] for body in bodies("/callbacks")}) == len(ids),
            new,
            WAIT_S,
        )
        assert {body["state"] for body in bodies("/callbacks")} == {"published"}
        assert {tuple(body) for body in bodies("/api/v1/tasks")} == {("type", "payload", "owner")}
        assert client.limits("documents.daily")[0].source == "retired"
        (plan,) = client.limits("documents.plan", key="acme")
        assert plan.keys[0].used == len(ids) or datetime.now(UTC).date() != started_on  # Midnight resets the quota.
