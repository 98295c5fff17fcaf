"""The HTTP API against a real broker."""

import base64
import json
import re
import shutil
import socket
import subprocess
import uuid
from typing import Any

import pytest

from tests.integration.cluster.http import API, WebServer, start_web_server
from tests.integration.cluster.processes import ROOT, Broker, Sandbox, eventually, tq
from tq import Client
from tq.client.operations.streams import Part, encode_part
from tq.web.api.routes import OPERATIONS

PAGE = (ROOT / "docs" / "reference" / "http.md").read_text(encoding="utf-8")


@pytest.fixture(scope="module")
def web(shared_sandbox: Sandbox, shared_broker: Broker) -> WebServer:
    return start_web_server(shared_sandbox, shared_broker)


def test_idempotency_key_deduplicates_a_submission(web: WebServer, queue: str) -> None:
    task = {"type": "t", "queue": queue, "payload": {"n": [1, None, "ü"]}, "retry": {"max_attempts": 2}}
    first = web.request("POST", "/tasks", task, Idempotency_Key=queue)
    again = web.request("POST", "/tasks", task, Idempotency_Key=queue)
    other = web.request("POST", "/tasks", {**task, "payload": 2}, Idempotency_Key=queue)
    assert (first.status, again.status, other.status) == (201, 200, 422)
    assert first.json["id"] == again.json["id"]
    assert (other.json["code"], other.json["done"]) == ("CONFLICT", "no")
    info = web.request("GET", f"/tasks/{first.json['id']}").json
    assert (info["payload"], info["state"], info["attempts_max"]) == (task["payload"], "pending", 2)
    assert "payload_base64" not in info


def test_binary_payloads_are_preserved(web: WebServer, queue: str) -> None:
    raw = bytes(range(256))
    id = web.request("POST", f"/tasks?type=t&queue={queue}&priority=7", body=raw, Content_Type="image/png").json["id"]
    info = web.request("GET", f"/tasks/{id}").json
    assert base64.b64decode(info["payload_base64"]) == raw
    assert (info["content_type"], info["priority"]) == ("image/png", 7)
    encoded = base64.b64encode(raw).decode()
    id = web.submit("t", queue, payload_base64=encoded)
    assert web.request("GET", f"/tasks/{id}").json["payload_base64"] == encoded


def test_submission_supports_limits_and_debouncing(web: WebServer, queue: str) -> None:
    keys = {"order_key": "o", "concurrency_key": "c", "concurrency": 3, "rate_key": "r", "rate": "5/m", "fair_key": "f"}
    first, _second = [web.submit("t", queue, **keys) for _ in range(2)]
    session = web.request("POST", "/sessions", {"types": ["t"], "queues": [queue]}).json["id"]
    grants = web.request("POST", f"/sessions/{session}/claims", {"seq": 1, "max": 9}).json["items"]
    assert [grant["id"] for grant in grants] == [first], "tasks with one order key must run sequentially"
    web.submit("t", queue, debounce={"key": "d", "seconds": 60})
    last = web.submit("t", queue, debounce={"key": "d", "seconds": 60})
    assert [task["id"] for task in web.request("GET", f"/tasks?queue={queue}&state=scheduled").json["items"]] == [last]
    assert web.request("POST", "/tasks", {"type": "t", "queue": queue, "rate": "5/m"}).json["facts"]["field"] == "rate"
    settings = {"key_concurrency": 2, "key_rate": "9/s", "wait_max": 60}
    assert web.request("PUT", f"/queues/{queue}", settings).json.items() >= settings.items()


def test_named_limit_is_set_used_paused_and_deleted(web: WebServer, queue: str) -> None:
    path = f"/limits/{queue}"
    assert web.request("PUT", path, {"quota": "1900000/366d"}).json["limit"]["value"] == "1900000/366d"
    uses = [{"name": queue, "key": "acme", "cost": 1_900_000}]
    first, second = [web.submit("t", queue, limits=uses) for _ in range(2)]
    assert web.request("POST", f"{path}/pause", {"key": "acme", "seconds": 3600}).json["limit"]["is_open"]
    (key,) = web.request("GET", path).json["keys"]
    assert (key["key"], key["waiting"], key["is_open"]) == ("acme", 2, False)
    assert web.request("GET", f"{path}?key=other").json["keys"][0]["is_open"]
    assert key["remaining"] == 1_900_000
    assert web.request("GET", f"/scale?queue={queue}").json["blocked"] == 2
    assert web.request("POST", f"{path}/resume", {"key": "acme"}).json["limit"]["keys"][0]["resumes_at"] is None
    assert queue in [limit["name"] for limit in web.request("GET", "/limits").json["items"]]
    for body, status in (
        ({}, 400),
        ({"rate": "1/s", "quota": "1/d"}, 400),
        ({"quota": "1/999d"}, 400),
        ({"rate": "1/s"}, 409),
    ):
        assert web.request("PUT", path, body).status == status, body
    for id in (first, second):
        web.request("POST", f"/tasks/{id}/cancel")
    web.request("DELETE", path)
    assert queue not in [limit["name"] for limit in web.request("GET", "/limits").json["items"]]


def test_batch_reports_the_outcome_of_each_task(web: WebServer, queue: str) -> None:
    tasks = [{"type": "t", "queue": queue, "payload": n} for n in range(3)]
    first = web.request("POST", "/tasks", tasks, Idempotency_Key=queue)
    again = web.request("POST", "/tasks", tasks, Idempotency_Key=queue)
    assert (first.status, again.status) == (201, 200)
    assert [item["id"] for item in first.json] == [item["id"] for item in again.json]
    assert {item["outcome"] for item in again.json} == {"duplicate"}


def test_worker_session_claims_and_reports_tasks(web: WebServer, queue: str) -> None:
    done, failed = web.submit("h", queue, payload=1), web.submit("h", queue, payload=2, retry={"max_attempts": 1})
    session = web.request("POST", "/sessions", {"types": ["h"], "queues": [queue]})
    assert session.status == 201
    path = f"/sessions/{session.json['id']}"
    claim = {"seq": 1, "max": 5, "wait": 5}
    grants = web.request("POST", f"{path}/claims", claim).json["items"]
    assert [(grant["id"], grant["payload"]) for grant in grants] == [(done, 1), (failed, 2)]
    assert web.request("POST", f"{path}/claims", claim).json["items"] == grants, (
        "a repeated claim must return the same tasks"
    )
    fences = {grant["id"]: grant["fence"] for grant in grants}
    held = [{"id": id, "fence": fence} for id, fence in fences.items()]
    assert web.request("POST", f"{path}/heartbeats", {"tasks": held}).json["lost"] == []
    progress = {"task": done, "fence": fences[done], "done": 1, "total": 2}
    assert web.request("POST", f"{path}/progress", progress).status == 204
    assert web.request("GET", f"/tasks/{done}").json["progress"]["total"] == 2
    results = [
        {"id": done, "fence": fences[done], "outcome": "completed", "result": {"ok": True}},
        {"id": failed, "fence": fences[failed], "outcome": "failed", "error": "no"},
        {"id": failed, "fence": "1", "outcome": "completed"},
    ]
    assert web.request("POST", f"{path}/results", {"results": results}).json["items"] == ["applied", "applied", "stale"]
    result = web.request("GET", f"/tasks/{done}/result?wait=5")
    assert (result.json, result.headers["content-type"]) == ({"ok": True}, "application/json")
    assert result.headers["content-security-policy"] == "default-src 'none'; sandbox"
    assert web.request("GET", f"/tasks/{failed}/result").json["code"] == "TASK_FAILED"
    again = web.request("POST", f"/tasks/{done}/run-again")
    assert (again.status, again.json["state"]) == (201, "pending")
    assert web.request("GET", f"/tasks/{again.json['id']}").json["payload"] == 1
    assert web.request("POST", f"/tasks/{done}/run-again", {"step": "ab"}).json["facts"]["field"] == "step"
    assert web.request("DELETE", path).status == 204
    assert web.request("POST", f"{path}/claims", {"seq": 2}).json["code"] == "SESSION_LOST"


def test_signal_is_sent_by_id_or_key_and_can_start_its_task(web: WebServer, queue: str) -> None:
    start = {"start": {"type": "t", "queue": queue, "unique": queue}, "value": {"cents": 5}}
    id = web.request("POST", "/signals/pay", start).json["id"]
    sent = {"id": id, "is_new": True, "has_started": False}
    assert web.request("POST", "/signals/pay", {"unique": queue}).json == sent
    for _ in range(2):
        assert web.request("POST", f"/tasks/{id}/signals/pay", 1, Idempotency_Key=queue).json == sent
    assert web.request("GET", f"/tasks/{id}/explain").json["facts"]["unread_signals"] == 3
    assert web.request("POST", f"/tasks/{id}/signals/pay", body=b"yes").status == 400
    assert web.request("POST", "/signals/pay", {**start, "unique": queue}).status == 400
    assert web.request("POST", "/signals/pay", {"unique": f"{queue}-other"}).status == 404
    web.request("POST", f"/tasks/{id}/cancel")
    assert web.request("POST", f"/tasks/{id}/signals/pay", 1).status == 409


def test_promise_is_completed_by_id_or_key(web: WebServer, queue: str) -> None:
    id = web.submit("allowed", queue, promise=True)
    assert web.request("POST", f"/tasks/{id}/complete", True).json == {
        "id": id,
        "state": "completed",
        "was_awaited": True,
    }
    assert (
        web.request(
            "POST", f"/tasks/{id}/complete", body=b" true", Content_Type="application/x-www-form-urlencoded"
        ).status
        == 200
    ), "the content type that `curl -d` sends must be accepted"
    assert web.request("POST", f"/tasks/{id}/complete", False).status == 409
    assert web.request("POST", f"/tasks/{id}/complete", body=b"yes").status == 400
    path = f"/promises/delivered/2026%2Forder%2017?queue={queue}"
    early = web.request("POST", path, {"by": "ana"}).json["id"]
    assert web.request("GET", f"/tasks/{early}/result").json == {"by": "ana"}
    info = web.request("GET", f"/tasks/{early}").json
    assert (info["queue"], info["headers"]) == (queue, {"tq-key": "2026/order 17"})
    assert web.request("POST", path, body=b"\x00", Content_Type="image/png").status == 409
    assert web.request("POST", f"{path}&by=ana").status == 400
    lost = web.request("POST", f"/promises/delivered/18?queue={queue}&error=lost").json
    assert (lost["state"], lost["was_awaited"]) == ("dead", False)
    assert web.request("GET", f"/tasks/{lost['id']}").json["error"][1] == "lost"


def test_abandoned_claim_leases_no_task(web: WebServer, queue: str) -> None:
    session = web.request("POST", "/sessions", {"types": ["h"], "queues": [queue]}).json["id"]
    body = json.dumps({"seq": 1, "wait": 20}).encode()
    head = f"POST {API}/sessions/{session}/claims HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
    with socket.create_connection(("127.0.0.1", web.port)) as caller:
        caller.sendall(head.encode() + body)
        eventually("the claim waits", lambda: web.request("GET", "/stats").json["claims_parked"] == 1, web.process)
    eventually("the claim is dropped", lambda: web.request("GET", "/stats").json["claims_parked"] == 0, web.process)
    id = web.submit("h", queue)
    info = web.request("GET", f"/tasks/{id}").json
    assert (info["state"], info["crashes"]) == ("pending", 0)


def test_names_with_a_slash(web: WebServer) -> None:
    name = "mail%2Feu%20%C3%BC"
    assert web.request("POST", f"/queues/~/pause?name={name}", {"reason": "r"}).json["paused"]["reason"] == "r"
    assert web.request("GET", f"/queues/~?name={name}").json["name"] == "mail/eu ü"
    assert web.request("PUT", f"/queues/~?name={name}", {"max_length": 3, "timeout": 1.5}).json["timeout"] == 1.5
    assert web.request("PUT", f"/queues/~?name={name}", {"max_length": None}).json["max_length"] is None
    assert web.request("POST", f"/queues/~/resume?name={name}").json["paused"] is None
    assert web.request("GET", "/queues/~").status == 400


def test_bulk_operations_require_a_filter(web: WebServer, queue: str) -> None:
    ids = {web.submit("t", queue) for _ in range(3)}
    dry = web.request("POST", "/tasks/cancel", {"queue": queue, "dry_run": True}).json
    assert (dry["count"], dry["at_least"], {task["id"] for task in dry["first"]}) == (3, False, ids)
    for invalid_filter in ({}, {"dry_run": False}, {"queue": ""}, {"queue": None}, {"stat": "dead"}):
        assert web.request("POST", "/tasks/cancel", invalid_filter).status == 400, invalid_filter
    newer = web.submit("t", queue)
    job = web.request("POST", "/tasks/cancel", {"queue": queue, "as_of": dry["as_of"]}).json
    assert (job["verb"], job["done"], job["end"]) == ("cancel", 3, "finished")
    assert web.request("GET", f"/jobs/{job['operation']}").json == job
    assert job in web.request("GET", "/jobs").json["items"]
    assert web.request("POST", f"/jobs/{job['operation']}/stop").json == job, (
        "stopping a finished operation must change nothing"
    )
    assert web.request("POST", "/tasks/cancel", {"id_prefix": newer}).json["done"] == 1
    assert web.request("DELETE", f"/tasks/{newer}").status == 200
    assert web.request("POST", "/tasks/retry", {"queue": queue}).json["done"] == 0
    assert web.request("POST", "/tasks/retry", {"queue": queue, "state": ["cancelled"]}).json["done"] == 3
    assert web.request("GET", f"/scale?queue={queue}").json["ready"] == 3
    assert web.request("POST", "/tasks/purge", {"queue": queue}).json["done"] == 0


def test_blocked_tasks_are_outside_the_backlog(web: WebServer, queue: str) -> None:
    ids = [web.submit("t", queue, order_key="account") for _ in range(3)]
    scale = web.request("GET", f"/scale?queue={queue}").json
    assert (scale["backlog"], scale["ready"], scale["blocked"]) == (1, 1, 2)
    [row] = [row for row in web.request("GET", "/queues").json["items"] if row["name"] == queue]
    assert (row["blocked"], row["oldest_blocked_id"]) == (2, ids[1])


def test_idempotency_key_deduplicates_a_change(web: WebServer, queue: str) -> None:
    key = {"Idempotency_Key": queue}
    id = web.submit("t", queue)
    body = {"queue": queue, "limit": 5}
    first = web.request("POST", "/tasks/cancel", body, **key)
    assert (first.status, first.json["done"]) == (201, 1)
    assert web.request("POST", f"/tasks/{id}/retry", Idempotency_Key="retry").json["state"] == "pending"
    again = web.request("POST", "/tasks/cancel", dict(reversed(body.items())), **key)
    assert (again.status, again.json) == (200, first.json)
    assert web.request("GET", f"/tasks/{id}").json["state"] == "pending"
    other = web.request("POST", "/tasks/purge", body, **key)
    assert (other.status, other.json["code"]) == (422, "CONFLICT")
    web.request("POST", f"/tasks/{id}/cancel")
    assert web.request("POST", f"/tasks/{id}/retry", Idempotency_Key="retry").json["state"] == "pending"
    assert web.request("GET", f"/tasks/{id}").json["state"] == "cancelled", (
        "the repeated request must not retry the task again"
    )


def test_idempotency_key_deduplicates_a_manual_cron_run(web: WebServer, queue: str) -> None:
    plan = {"expression": "@yearly", "task": {"type": "t", "queue": queue}}
    assert web.request("PUT", f"/crons/{queue}", plan).status == 200
    runs = [web.request("POST", f"/crons/{queue}/run", Idempotency_Key=queue) for _ in range(2)]
    assert [run.status for run in runs] == [201, 200]
    assert runs[0].json == runs[1].json
    assert web.request("GET", f"/scale?queue={queue}").json["ready"] == 1


def test_event_stream_resumes_from_the_last_event_id(web: WebServer, queue: str) -> None:
    id = web.submit("t", queue)
    with Stream(web, f"/tasks/{id}/events") as events:
        web.request("POST", f"/tasks/{id}/cancel")
        cancelled = events.next()
        assert cancelled["event"] == "cancelled"
        web.request("POST", f"/tasks/{id}/retry")
        assert events.next()["event"] == "retried"
    with Stream(web, f"/tasks/{id}/events", **{"Last-Event-ID": cancelled["id"]}) as events:
        assert events.next()["event"] == "retried"


def test_partial_results_are_streamed(web: WebServer, shared_broker: Broker, queue: str) -> None:
    id = web.submit("t", queue)
    parts = [Part(b'"a\\n\\nevent: end"', "application/json"), Part(b"\xff", "image/png")]
    with Stream(web, f"/tasks/{id}/stream") as events, Client(shared_broker.address) as client:
        client.publish([(queue, id, encode_part(part)) for part in parts])
        web.request("POST", f"/tasks/{id}/cancel")
        received = [events.next() for _ in range(3)]
    assert [(event["event"], json.loads(event["data"])) for event in received] == [
        ("part", {"data": "a\n\nevent: end", "content_type": "application/json"}),
        ("part", {"data_base64": "/w==", "content_type": "image/png"}),
        ("end", {"state": "cancelled"}),
    ]
    with Stream(web, f"/tasks/{id}/stream?after=0", **{"Last-Event-ID": received[0]["id"]}) as events:
        assert events.next() == received[1]
    assert web.request("GET", f"/tasks/{id}/stream?after=1").body.count(b"event: gap") == 1
    assert b"event: end" in web.request("GET", f"/tasks/{id}/stream").body
    assert web.request("GET", f"/tasks/{uuid.uuid4()}/stream").status == 404


def test_events_are_filtered_by_queue_and_kind(web: WebServer, queue: str) -> None:
    with Stream(web, f"/events?queue={queue}&kind=cancelled&kind=retried") as events:
        id = web.submit("t", queue)
        web.request("POST", f"/tasks/{web.submit('t', 'default')}/cancel")
        web.request("POST", f"/tasks/{id}/cancel")
        assert json.loads(events.next()["data"])["id"] == id
        web.request("POST", f"/tasks/{id}/retry")
        assert events.next()["event"] == "retried"


def test_error_text_cannot_inject_events(web: WebServer, queue: str) -> None:
    id = web.submit("h", queue)
    session = web.request("POST", "/sessions", {"types": ["h"], "queues": [queue]}).json["id"]
    (grant,) = web.request("POST", f"/sessions/{session}/claims", {"seq": 1, "wait": 5}).json["items"]
    error = "no\r\n\r\nevent: gap\ndata: {}\n\n"
    outcome = {"id": id, "fence": grant["fence"], "outcome": "failed", "error": error, "permanent": True}
    with Stream(web, f"/tasks/{id}/events") as events:
        web.request("POST", f"/sessions/{session}/results", {"results": [outcome]})
        assert [events.next()["event"] for _ in range(2)] == ["failed", "dead"]


def test_last_event_id_overrides_the_after_parameter(web: WebServer, queue: str) -> None:
    """A browser reconnects with the original URL, including its outdated ``after`` parameter."""
    id = web.submit("t", queue)
    with Stream(web, f"/tasks/{id}/events?after=1.0") as events:
        created = events.next()
        web.request("POST", f"/tasks/{id}/cancel")
    with Stream(web, f"/tasks/{id}/events?after=1.0", **{"Last-Event-ID": created["id"]}) as events:
        assert events.next()["event"] == "cancelled"
    assert web.request("GET", "/events", Last_Event_ID="what").status == 400


class Stream:
    def __init__(self, web: WebServer, path: str, **headers: str) -> None:
        self._socket = socket.create_connection(("127.0.0.1", web.port), timeout=20)
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        self._socket.sendall(f"GET {API}{path} HTTP/1.1\r\nHost: localhost\r\n{lines}\r\n".encode())
        self._file = self._socket.makefile("rb")
        self._until(b": quiet\n")

    def _until(self, line: bytes) -> None:
        while self._file.readline() != line:
            pass

    def next(self) -> dict[str, Any]:
        fields: dict[str, str] = {}
        while "data" not in fields:
            name, colon, value = self._file.readline().decode().strip().partition(": ")
            if colon and name:
                fields[name] = value
        return fields

    def __enter__(self) -> Stream:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        self._socket.close()


# ---- access control ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "evil.example"}, 421),
        ({"Host": "evil.example:80"}, 421),
        ({"Host": "localhost:1"}, 200),
        ({"Host": "10.0.0.7"}, 200),
        ({"Host": "[::1]:8080"}, 200),
        ({"Sec_Fetch_Site": "cross-site"}, 403),
        ({"Sec_Fetch_Site": "same-site"}, 403),
        ({"Sec_Fetch_Site": "same-origin"}, 200),
        ({"Origin": "http://evil.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Host": "localhost:1", "Origin": "http://localhost:1"}, 200),
    ],
)
def test_cross_site_requests_and_unknown_hosts_are_rejected(
    web: WebServer, headers: dict[str, str], status: int
) -> None:
    assert web.request("POST", "/queues/q/resume", **headers).status == status


def test_allowed_origin_can_call_only_the_api(shared_sandbox: Sandbox, shared_broker: Broker) -> None:
    origin = "https://dash.example"
    web = start_web_server(shared_sandbox, shared_broker, "--origin", origin)
    preflight_headers = {
        "Access_Control_Request_Method": "PUT",
        "Access_Control_Request_Headers": "authorization,content-type",
    }
    preflight = web.request("OPTIONS", "/queues/q", Origin=origin, **preflight_headers)
    assert (preflight.status, preflight.headers["access-control-allow-origin"]) == (200, origin)
    accepted = web.request("PUT", "/queues/q", {"max_length": 7}, Origin=origin, Sec_Fetch_Site="cross-site")
    assert (accepted.status, accepted.headers["access-control-allow-origin"]) == (200, origin)
    assert web.request("POST", "//do/pause_queue", body=b"name=q", Origin=origin).status == 403, (
        "an allowed origin must not be able to submit web UI forms"
    )
    for other in ("http://dash.example", "https://evil.example", "null"):
        assert web.request("OPTIONS", "/queues/q", Origin=other, **preflight_headers).status == 400
        rejected = web.request("PUT", "/queues/q", {"max_length": 8}, Origin=other)
        assert (rejected.status, "access-control-allow-origin" in rejected.headers) == (403, False)


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("GET", "/tasks/" + str(uuid.UUID(int=1)), b"", 404),
        ("GET", "/tasks?stat=dead", b"", 400),
        ("GET", "/tasks?limit=1&limit=2", b"", 400),
        ("GET", "/tasks?limit=1_0", b"", 400),
        ("GET", "/tasks/cancel", b"", 405),
        ("POST", "/tasks?queue=q", b'{"type": "t"}', 400),
        ("GET", "/tasks/", b"", 404),
        ("POST", "/tasks", b"{", 400),
        ("POST", "/queues/q/pause", b"null", 400),
        ("POST", "/tasks", b"[" * 100_000, 400),
        ("POST", "/tasks", b'{"type": "t", "payload": NaN}', 400),
        ("POST", "/tasks", b'{"type": "t", "payload": 1e999}', 400),
        ("POST", "/tasks", b'{"type": "t", "payload": 1, "payload_base64": ""}', 400),
        ("POST", "/tasks", b'{"type": "t", "payload": "\\ud800"}', 201),
        ("POST", "/tasks", b'{"type": "t\\ud800"}', 400),
        ("PATCH", "/tasks", b"", 405),
        ("GET", "/nothing", b"", 404),
    ],
)
def test_invalid_requests_return_problem_details(
    web: WebServer, method: str, path: str, body: bytes, status: int
) -> None:
    response = web.request(method, path, body=body)
    assert response.status == status
    if status >= 400:
        assert response.headers["content-type"] == "application/problem+json"
        assert response.json["status"] == status
        assert response.json["detail"]


def test_errors_are_html_for_browsers_and_json_for_programs(web: WebServer) -> None:
    page = web.request("GET", "//queue", Accept="text/html,*/*;q=0.8")
    assert (page.status, page.headers["content-type"]) == (404, "text/html; charset=utf-8")
    assert b"Page not found" in page.body
    for path in ("//queue", "/queue"):
        assert web.request("GET", path, Accept="*/*").json["code"] == "NOT_FOUND"


def test_each_caller_has_the_permissions_of_its_key(sandbox: Sandbox) -> None:
    admin = sandbox.folder / "admin.key"
    assert tq("keys", "new", str(admin)).returncode == 0
    broker = sandbox.broker({"auth": {"required": "true", "admin_key_file": str(admin)}})
    broker.start_ready()
    key = admin.read_text().strip()
    web = WebServer(sandbox, broker.address)
    web.process = sandbox.process("web", web.process.argv, environ={"TQ_API_KEY": key})
    web.start()
    eventually(
        "the server rejects a request instead of using its own key",
        lambda: web.request("GET", "/queues").status == 401,
        broker,
    )
    for path in ("/queues", "/events", f"/tasks/{'0' * 32}/stream"):
        assert "Authorization: Bearer" in web.request("GET", path).json["detail"], path
    eventually(
        "the broker is the leader",
        lambda: web.request("GET", "/queues", Authorization=f"Bearer {key}").status == 200,
        broker,
    )
    created = web.request("POST", "/keys", {"name": "ro", "role": "viewer"}, Authorization=f"Bearer {key}")
    assert created.status == 201
    viewer = {"Authorization": f"Bearer {created.json['key']}"}
    assert web.request("GET", "/queues", **viewer).status == 200
    rejected = web.request("POST", "/queues/q/pause", **viewer)
    assert (rejected.status, rejected.json["code"]) == (403, "PERMISSION_DENIED")
    assert web.request("DELETE", "/keys/ro", Authorization=f"Bearer {key}").status == 200
    eventually("the revoked key is rejected", lambda: web.request("GET", "/queues", **viewer).status == 401, broker)


def test_unavailable_broker_returns_503(sandbox: Sandbox) -> None:
    web = WebServer(sandbox, "127.0.0.1:1")
    web.start()
    response = web.request("GET", "/queues")
    assert (response.status, response.json["code"], response.json["done"]) == (503, "UNAVAILABLE", "no")
    assert int(response.headers["retry-after"]) >= 1


# ---- documentation --------------------------------------------------------------------------------------


def test_each_path_is_documented() -> None:
    missing = {operation.path for operation in OPERATIONS if f"`{operation.path}`" not in PAGE}
    assert not missing


@pytest.fixture(scope="module")
def samples(shared_sandbox: Sandbox, shared_broker: Broker) -> None:
    shared_sandbox.worker(shared_broker, "tq.samples").start()


EXAMPLES = re.findall(r"^```(\w+)\n(.*?)^```$", PAGE.partition("\n## Conventions")[0], re.MULTILINE | re.DOTALL)
RUNNERS = {"sh": ["sh", "-ec"], "js": ["node", "--input-type=module", "-e"]}


@pytest.mark.usefixtures("samples")
@pytest.mark.parametrize("language", RUNNERS)
def test_examples_work(web: WebServer, language: str) -> None:
    if shutil.which(RUNNERS[language][0]) is None:
        pytest.skip(f"{RUNNERS[language][0]} is not installed")
    (text,) = [text for name, text in EXAMPLES if name == language]
    text = text.replace("127.0.0.1:8080", web.address).replace("curl ", "curl -fsS ")
    completed = subprocess.run([*RUNNERS[language], text], capture_output=True, text=True, timeout=60, check=False)
    assert completed.returncode == 0, completed.stderr
    if language != "sh":
        assert completed.stdout == "completed\n"


def test_unnamed_worker_is_named_after_its_address(web: WebServer, queue: str) -> None:
    session = {"types": ["t"], "queues": [queue]}
    names = {web.request("POST", "/sessions", session, X_Forwarded_For="2001:db8::7").json["name"] for _ in range(2)}
    assert [name.rpartition("-")[0] for name in names] == ["2001:db8::7"] * 2


@pytest.mark.parametrize(("body", "status"), [({}, 204), ({"force": True}, 400), ([], 400)])
def test_endpoint_without_a_body_accepts_an_empty_object(web: WebServer, queue: str, body: object, status: int) -> None:
    id = web.request("POST", "/sessions", {"types": ["t"], "queues": [queue]}).json["id"]
    assert web.request("DELETE", f"/sessions/{id}", body).status == status


@pytest.mark.parametrize(
    ("rate", "is_valid"),
    [("1000/minute", True), ("1,000 per 2 hours", True), ("5/100ms", True), ("0/s", False), ("0,500/s", False)],
    ids=["word", "phrase", "milliseconds", "zero", "decimal-comma"],
)
def test_rates_are_read_as_in_python(web: WebServer, queue: str, rate: str, is_valid: bool) -> None:
    for method, path, body in (
        ("POST", "/tasks", {"type": "t", "queue": queue, "rate_key": "r", "rate": rate}),
        ("PUT", f"/queues/{queue}", {"rate": rate, "key_rate": rate}),
        ("PUT", f"/limits/{queue}-rate", {"rate": rate}),
        ("PUT", f"/limits/{queue}-quota", {"quota": rate}),
    ):
        assert web.request(method, path, body).status in ((200, 201, 202) if is_valid else (400,)), path
