"""The service from docs/examples/multi_tenant on three nodes, with Node.js and a browser, through killed processes."""

import hmac
import json
import runpy
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from playwright.sync_api import Error, expect

from tests.integration.cluster.http import WebServer
from tests.integration.cluster.processes import ROOT, SHORT_LEASES, eventually, find_free_ports, start_all
from tests.integration.cluster.web.browser import launch_browser
from tests.support.programs import program
from tq import Client
from tq.auth import api_keys
from tq.system import RealRandom

EXAMPLE = ROOT / "docs" / "examples" / "multi_tenant"
WAIT_S = 120.0
LEASES = {"lease_ms": 4_000, "heartbeat_ms": 500, "session_ms": 4_000, "crashes_max": 20}
"""On a busy machine, a task can lose more leases than the test's two kills cause."""
TENANTS = ("acme", "globex")
LONG = "word " * 20
DOCUMENTS = {  # The content and the final state, by name.
    "short": ("two words", "published"),
    "empty": (" ", "failed"),
    "approved": (LONG + "a", "published"),
    "rejected": (LONG + "r", "rejected"),
    "cancelled": (LONG + "c", "cancelled"),
}


class Outside(ThreadingHTTPServer):
    """The OCR service and the tenants' servers. Each withholds its responses until the test opens its gate."""

    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.ocr_gate, self.callback_gate = threading.Event(), threading.Event()
        self.reads = []
        self.offered = []  # Each callback as (tenant, headers, body).
        self.accepted = []  # The callbacks that arrived while the gate was open.


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        server, body = self.server, self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/ocr":
            server.reads.append(body)
            server.ocr_gate.wait()
        else:
            callback = (self.path[1:], self.headers, body)
            if server.callback_gate.is_set():
                server.accepted.append(callback)
            server.offered.append(callback)
            server.callback_gate.wait()
        with suppress(ConnectionError):  # The worker was killed.
            self.send_response(204)
            self.end_headers()

    def log_message(self, *_arguments):
        pass


@pytest.fixture
def outside() -> Iterator[Outside]:
    with Outside() as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.ocr_gate.set()
        server.callback_gate.set()
        server.shutdown()
        thread.join()


@pytest.fixture
def browser():
    with launch_browser() as browser:
        yield browser


@pytest.fixture
def cluster(sandbox):
    """Three nodes that require API keys, and an administrator's client."""
    key, key_file = api_keys.new(RealRandom()).text, sandbox.folder / "admin.key"
    key_file.touch(0o600)
    key_file.write_text(key)
    auth = {"required": True, "admin_key_file": str(key_file)}
    nodes = sandbox.brokers(3, {**SHORT_LEASES, "leases": LEASES, "auth": auth})
    start_all(nodes, WAIT_S)
    with Client(",".join(node.address for node in nodes), api_key=key, timeout=WAIT_S) as client:
        yield nodes, client


@pytest.mark.timeout(600)
def test_every_record_and_callback_is_right_despite_kills(sandbox, cluster, outside, browser, monkeypatch):
    node_js, (nodes, admin) = [program("node"), str(EXAMPLE / "words.mjs")], cluster
    brokers = ",".join(node.address for node in nodes)
    monkeypatch.setenv("DOCUMENTS_DB", str(sandbox.folder / "documents.db"))
    database = runpy.run_path(str(EXAMPLE / "documents" / "database.py"))
    logins = {tenant: database["add_tenant"](tenant, f"{outside.url}/{tenant}") for tenant in TENANTS}
    scopes = {"scheduler": ["documents*"], "worker": ["documents*", "default"]}
    keys = {role: admin.create_key(role, role, queues=queues).key for role, queues in scopes.items()}

    gateway, (port,) = WebServer(sandbox, brokers), find_free_ports(1)
    uvicorn = [sys.executable, "-m", "uvicorn", "documents.web:api", "--host", "127.0.0.1", "--port", str(port)]
    service = sandbox.process("service", uvicorn, [EXAMPLE], {"TQ_BROKERS": brokers, "TQ_API_KEY": keys["scheduler"]})
    environ = {"TQ_API_KEY": keys["worker"], "TQ_URL": f"http://{gateway.address}", "OCR_URL": f"{outside.url}/ocr"}
    counter = sandbox.process("node", [*node_js, "work"], environ=environ)
    module, path = "tests.integration.cluster.manual.document_service", [ROOT, EXAMPLE]
    worker = sandbox.worker(brokers, module, "--concurrency", "30", path=path, environ=environ)
    admin.pause("documents.node")
    for process in (service, worker, gateway.process):
        process.start()

    tabs = {
        tenant: browser.new_page(
            base_url=f"http://127.0.0.1:{port}",
            http_credentials={"username": tenant, "password": password, "send": "always"},
        )
        for tenant, (password, _secret) in logins.items()
    }
    page, errors = tabs["acme"], []
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.set_default_timeout(WAIT_S * 1000)

    def call(tenant, method, path, **body):
        response = tabs[tenant].request.fetch(path, method=method, data=body or None, timeout=WAIT_S * 1000)
        assert response.ok, response.text()
        return response

    def is_serving():
        with suppress(Error):
            return page.request.get("/").ok
        return False

    def wait_until(description, condition):
        eventually(description, condition, worker, WAIT_S)

    def expect_status(text):
        expect(page.get_by_role("status")).to_have_text(text, timeout=WAIT_S * 1000)

    # The browser's document starts first, so that it gets one of its tenant's two OCR slots.
    eventually("the service is listening", is_serving, service, WAIT_S)
    eventually("tq's HTTP API is listening", lambda: gateway.is_serving("/openapi.json"), gateway.process, WAIT_S)
    counter.start()
    page.goto("/")
    page.get_by_label("Name").fill("followed")
    page.get_by_label("Content").fill(LONG)
    page.get_by_role("button", name="Upload").click()
    expect_status("reading")
    wait_until("its OCR has started", lambda: outside.reads)
    expected = {("acme", "followed"): "published"}
    for tenant in TENANTS:
        call(tenant, "PUT", "/report-schedule", tz="Asia/Tokyo")
        for name, (content, state) in DOCUMENTS.items():
            call(tenant, "PUT", f"/documents/{name}", content=content)
            expected[tenant, name] = state

    def ocr_use():
        limits = [row for tenant in TENANTS for row in admin.limits("documents.ocr", key=tenant)[0].keys]
        return [(limit.running, limit.waiting) for limit in limits]

    wait_until("each tenant uses two slots, and its other documents wait", lambda: ocr_use() == [(2, 4), (2, 3)])

    # Kill the worker inside its steps.
    worker.kill()
    outside.ocr_gate.set()
    worker.start()
    expect_status("counting words")

    # Kill the leader, which the browser's stream and the Node.js worker must both survive. It stays down.
    submission = [*node_js, "submit", "globex", "from-node", "sent by node"]
    ids = {subprocess.check_output(submission, env=counter.environ, timeout=WAIT_S) for _ in range(2)}
    assert len(ids) == 1
    expected["globex", "from-node"] = "published"
    wait_until("the Node.js worker has a session", lambda: any("count_words" in row.types for row in admin.workers()))
    by_name, leaders = {node.name: node for node in nodes}, []

    def has_leader():
        leaders.append(admin.cluster_status()["cluster"]["leader"])
        return leaders[-1] in by_name

    wait_until("a node is the leader", has_leader)
    by_name[leaders[-1]].kill()
    admin.resume("documents.node")
    expect_status("awaiting approval")

    # No handler runs when this document's deadline passes, because no worker is left. Its hook must still run.
    wait_until("a hook is sending its callback", lambda: outside.offered)
    worker.kill()
    counter.kill()
    payload = json.dumps({"tenant": "globex", "name": "late", "content": "late"}).encode()
    late = admin.submit(
        "documents.tasks.process", payload, queue="documents", content_type="application/json", deadline=0.1
    )
    eventually("the deadline has passed", lambda: admin.get(late.id).ended, service, WAIT_S)
    expected["globex", "late"] = "failed"
    page.get_by_role("button", name="Approve").click()
    for tenant in TENANTS:
        call(tenant, "PUT", "/documents/approved/approval", approved=True)
        call(tenant, "PUT", "/documents/rejected/approval", approved=False)
        call(tenant, "DELETE", "/documents/cancelled/processing")
    outside.callback_gate.set()
    worker.start()
    counter.start()
    expect_status("published")

    def events():
        """Return the accepted events by callback ID. A repeated callback must have the same ID."""
        return {headers["Callback-Id"]: (tenant, json.loads(body)) for tenant, headers, body in list(outside.accepted)}

    wait_until("every document's callback is accepted", lambda: len(events()) >= len(expected))
    wait_until("every hook has finished", lambda: all(task.ended for task in admin.list_all(queue="documents.hooks")))
    outcomes = [
        ((tenant, event["document"]), event["state"]) for tenant, event in events().values() if "state" in event
    ]
    assert sorted(outcomes) == sorted(expected.items())
    records = database["query"]("SELECT tenant, name, state FROM documents")
    assert {(tenant, name): state for tenant, name, state in records} == expected

    reports = [admin.run_cron(f"documents.report.{tenant}") for tenant in TENANTS]
    wait_until("the reports are sent", lambda: all(admin.get(id).state == "completed" for id in reports))
    assert ("acme", {"report": {"published": 3, "rejected": 1, "cancelled": 1, "failed": 1}}) in events().values()
    assert ("globex", {"report": {"published": 3, "rejected": 1, "cancelled": 1, "failed": 2}}) in events().values()
    for tenant, headers, body in outside.offered:
        signed = f"{headers['Callback-Id']}.{headers['Callback-Timestamp']}.".encode() + body
        assert headers["Callback-Signature"] == hmac.new(logins[tenant][1].encode(), signed, "sha256").hexdigest()

    followed = database["find_record"]("acme", "followed").task_id
    approvals = [
        gateway.request("GET", f"/tasks/{task.id}", Authorization=f"Bearer {keys['scheduler']}").json
        for task in admin.list_all(type="approval")
    ]
    assert [followed] in [task["awaited_by"] for task in approvals]
    assert errors == []
