"""The HTTP interface against a real broker."""

from __future__ import annotations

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

PAGE = (ROOT / "docs" / "http.md").read_text(encoding="utf-8")


@pytest.fixture(scope="module")
def web(shared_ground: Sandbox, shared_broker: Broker) -> WebServer:
    return start_web_server(shared_ground, shared_broker)


def test_a_task_is_submitted_once_and_comes_back(web: WebServer, queue: str) -> None:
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


def test_bytes_are_carried_as_they_are(web: WebServer, queue: str) -> None:
    raw = bytes(range(256))
    id = web.request("POST", f"/tasks?type=t&queue={queue}&priority=7", body=raw, Content_Type="image/png").json["id"]
    info = web.request("GET", f"/tasks/{id}").json
    assert base64.b64decode(info["payload_base64"]) == raw
    assert (info["content_type"], info["priority"]) == ("image/png", 7)
    encoded = base64.b64encode(raw).decode()
    id = web.submit("t", queue, payload_base64=encoded)
    assert web.request("GET", f"/tasks/{id}").json["payload_base64"] == encoded


def test_a_task_has_all_options_of_other_clients(web: WebServer, queue: str) -> None:
    keys = {"order_key": "o", "concurrency_key": "c", "concurrency": 3, "rate_key": "r", "rate": "5/m", "fair_key": "f"}
    first, _second = [web.submit("t", queue, **keys) for _ in range(2)]
    session = web.request("POST", "/sessions", {"types": ["t"], "queues": [queue]}).json["id"]
    grants = web.request("POST", f"/sessions/{session}/claims", {"seq": 1, "max": 9}).json["items"]
    assert [grant["id"] for grant in grants] == [first], "one after the other"
    web.submit("t", queue, debounce={"key": "d", "seconds": 60})
    last = web.submit("t", queue, debounce={"key": "d", "seconds": 60})
    assert [task["id"] for task in web.request("GET", f"/tasks?queue={queue}&state=scheduled").json["items"]] == [last]
    assert web.request("POST", "/tasks", {"type": "t", "queue": queue, "rate": "5/m"}).json["facts"]["field"] == "rate"
    own = {"key_concurrency": 2, "key_rate": "9/s", "wait_max": 60}
    assert web.request("PUT", f"/queues/{queue}", own).json.items() >= own.items()


def test_a_batch_tells_the_fate_of_each(web: WebServer, queue: str) -> None:
    tasks = [{"type": "t", "queue": queue, "payload": n} for n in range(3)]
    first = web.request("POST", "/tasks", tasks, Idempotency_Key=queue)
    again = web.request("POST", "/tasks", tasks, Idempotency_Key=queue)
    assert (first.status, again.status) == (201, 200)
    assert [item["id"] for item in first.json] == [item["id"] for item in again.json]
    assert {item["outcome"] for item in again.json} == {"duplicate"}


def test_a_worker_over_http(web: WebServer, queue: str) -> None:
    done, failed = web.submit("h", queue, payload=1), web.submit("h", queue, payload=2, retry={"max_attempts": 1})
    session = web.request("POST", "/sessions", {"types": ["h"], "queues": [queue]})
    assert session.status == 201
    path = f"/sessions/{session.json['id']}"
    claim = {"seq": 1, "max": 5, "wait": 5}
    grants = web.request("POST", f"{path}/claims", claim).json["items"]
    assert [(grant["id"], grant["payload"]) for grant in grants] == [(done, 1), (failed, 2)]
    assert web.request("POST", f"{path}/claims", claim).json["items"] == grants, (
        "the same claim again has the same grants"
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


def test_a_promise_is_answered_by_its_id_or_key(web: WebServer, queue: str) -> None:
    id = web.submit("allowed", queue, promise=True)
    assert web.request("POST", f"/tasks/{id}/complete", True).json == {"id": id, "state": "completed"}
    assert (
        web.request(
            "POST", f"/tasks/{id}/complete", body=b" true", Content_Type="application/x-www-form-urlencoded"
        ).status
        == 200
    ), "as curl -d"
    assert web.request("POST", f"/tasks/{id}/complete", False).status == 409
    assert web.request("POST", f"/tasks/{id}/complete", body=b"yes").status == 400
    path = f"/promises/delivered/2026%2Forder%2017?queue={queue}"
    early = web.request("POST", path, {"by": "ana"}).json["id"]
    assert web.request("GET", f"/tasks/{early}/result").json == {"by": "ana"}
    shown = web.request("GET", f"/tasks/{early}").json
    assert (shown["queue"], shown["headers"]) == (queue, {"tq-key": "2026/order 17"})
    assert web.request("POST", path, body=b"\x00", Content_Type="image/png").status == 409
    assert web.request("POST", f"{path}&by=ana").status == 400
    lost = web.request("POST", f"/promises/delivered/18?queue={queue}&error=lost").json
    assert lost["state"] == "dead"
    assert web.request("GET", f"/tasks/{lost['id']}").json["error"][1] == "lost"


def test_who_leaves_while_it_claims_takes_nothing(web: WebServer, queue: str) -> None:
    session = web.request("POST", "/sessions", {"types": ["h"], "queues": [queue]}).json["id"]
    body = json.dumps({"seq": 1, "wait": 20}).encode()
    head = f"POST {API}/sessions/{session}/claims HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
    with socket.create_connection(("127.0.0.1", web.port)) as caller:
        caller.sendall(head.encode() + body)
        eventually("the claim waits", lambda: web.request("GET", "/stats").json["claims_parked"] == 1, web.process)
    eventually("it is given up", lambda: web.request("GET", "/stats").json["claims_parked"] == 0, web.process)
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


def test_many_are_changed_by_filter_only(web: WebServer, queue: str) -> None:
    ids = {web.submit("t", queue) for _ in range(3)}
    dry = web.request("POST", "/tasks/cancel", {"queue": queue, "dry_run": True}).json
    assert (dry["count"], dry["at_least"], {task["id"] for task in dry["first"]}) == (3, False, ids)
    for nothing in ({}, {"dry_run": False}, {"queue": ""}, {"queue": None}, {"stat": "dead"}):
        assert web.request("POST", "/tasks/cancel", nothing).status == 400, nothing
    newer = web.submit("t", queue)
    job = web.request("POST", "/tasks/cancel", {"queue": queue, "as_of": dry["as_of"]}).json
    assert (job["verb"], job["done"], job["end"]) == ("cancel", 3, "finished")
    assert web.request("GET", f"/jobs/{job['operation']}").json == job
    assert job in web.request("GET", "/jobs").json["items"]
    assert web.request("POST", f"/jobs/{job['operation']}/stop").json == job, "it is over"
    assert web.request("POST", "/tasks/cancel", {"id_prefix": newer}).json["done"] == 1
    assert web.request("DELETE", f"/tasks/{newer}").status == 200
    assert web.request("POST", "/tasks/retry", {"queue": queue}).json["done"] == 3
    assert web.request("GET", f"/scale?queue={queue}").json["ready"] == 3
    assert web.request("POST", "/tasks/purge", {"queue": queue}).json["done"] == 0


def test_a_change_with_a_key_is_made_once(web: WebServer, queue: str) -> None:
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
    assert web.request("GET", f"/tasks/{id}").json["state"] == "cancelled", "it was retried before"


def test_a_schedule_runs_once_for_a_key(web: WebServer, queue: str) -> None:
    plan = {"expression": "@yearly", "task": {"type": "t", "queue": queue}}
    assert web.request("PUT", f"/crons/{queue}", plan).status == 200
    runs = [web.request("POST", f"/crons/{queue}/run", Idempotency_Key=queue) for _ in range(2)]
    assert [run.status for run in runs] == [201, 200]
    assert runs[0].json == runs[1].json
    assert web.request("GET", f"/scale?queue={queue}").json["ready"] == 1


def test_events_go_on_where_they_ended(web: WebServer, queue: str) -> None:
    id = web.submit("t", queue)
    with Stream(web, f"/tasks/{id}/events") as events:
        web.request("POST", f"/tasks/{id}/cancel")
        cancelled = events.next()
        assert cancelled["event"] == "cancelled"
        web.request("POST", f"/tasks/{id}/retry")
        assert events.next()["event"] == "retried"
    with Stream(web, f"/tasks/{id}/events", **{"Last-Event-ID": cancelled["id"]}) as events:
        assert events.next()["event"] == "retried"


def test_what_a_task_hands_out_is_streamed(web: WebServer, shared_broker: Broker, queue: str) -> None:
    id = web.submit("t", queue)
    parts = [Part(b'"a\\n\\nevent: end"', "application/json"), Part(b"\xff", "image/png")]
    with Stream(web, f"/tasks/{id}/stream") as events, Client(shared_broker.address) as client:
        client.tell([(queue, id, encode_part(part)) for part in parts])
        web.request("POST", f"/tasks/{id}/cancel")
        found = [events.next() for _ in range(3)]
    assert [(one["event"], json.loads(one["data"])) for one in found] == [
        ("part", {"data": "a\n\nevent: end", "content_type": "application/json"}),
        ("part", {"data_base64": "/w==", "content_type": "image/png"}),
        ("end", {"state": "cancelled"}),
    ]
    assert b"event: end" in web.request("GET", f"/tasks/{id}/stream").body
    assert web.request("GET", f"/tasks/{uuid.uuid4()}/stream").status == 404


def test_events_of_some_kinds(web: WebServer, queue: str) -> None:
    with Stream(web, f"/events?queue={queue}&kind=cancelled&kind=retried") as events:
        id = web.submit("t", queue)
        web.request("POST", f"/tasks/{web.submit('t', 'default')}/cancel")
        web.request("POST", f"/tasks/{id}/cancel")
        assert json.loads(events.next()["data"])["id"] == id
        web.request("POST", f"/tasks/{id}/retry")
        assert events.next()["event"] == "retried"


def test_an_error_cannot_write_events(web: WebServer, queue: str) -> None:
    id = web.submit("h", queue)
    session = web.request("POST", "/sessions", {"types": ["h"], "queues": [queue]}).json["id"]
    (grant,) = web.request("POST", f"/sessions/{session}/claims", {"seq": 1, "wait": 5}).json["items"]
    said = "no\r\n\r\nevent: gap\ndata: {}\n\n"
    outcome = {"id": id, "fence": grant["fence"], "outcome": "failed", "error": said, "permanent": True}
    with Stream(web, f"/tasks/{id}/events") as events:
        web.request("POST", f"/sessions/{session}/results", {"results": [outcome]})
        assert [events.next()["event"] for _ in range(2)] == ["failed", "dead"]


def test_a_stream_that_broke_goes_on_behind_what_came_last(web: WebServer, queue: str) -> None:
    """A browser asks with the same address again, whatever that says."""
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
        found: dict[str, str] = {}
        while "data" not in found:
            name, colon, value = self._file.readline().decode().strip().partition(": ")
            if colon and name:
                found[name] = value
        return found

    def __enter__(self) -> Stream:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        self._socket.close()


# ---- who is let in -----------------------------------------------------------------------------------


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
def test_pages_of_others_change_nothing(web: WebServer, headers: dict[str, str], status: int) -> None:
    assert web.request("POST", "/queues/q/resume", **headers).status == status


def test_scripts_of_a_listed_site_may(shared_ground: Sandbox, shared_broker: Broker) -> None:
    theirs = "https://dash.example"
    web = start_web_server(shared_ground, shared_broker, "--origin", theirs)
    asked = {"Access_Control_Request_Method": "PUT", "Access_Control_Request_Headers": "authorization,content-type"}
    before = web.request("OPTIONS", "/queues/q", Origin=theirs, **asked)
    assert (before.status, before.headers["access-control-allow-origin"]) == (200, theirs)
    done = web.request("PUT", "/queues/q", {"max_length": 7}, Origin=theirs, Sec_Fetch_Site="cross-site")
    assert (done.status, done.headers["access-control-allow-origin"]) == (200, theirs)
    assert web.request("POST", "//do/pause_queue", body=b"name=q", Origin=theirs).status == 403, (
        "the page is not theirs"
    )
    for other in ("http://dash.example", "https://evil.example", "null"):
        assert web.request("OPTIONS", "/queues/q", Origin=other, **asked).status == 400
        refused = web.request("PUT", "/queues/q", {"max_length": 8}, Origin=other)
        assert (refused.status, "access-control-allow-origin" in refused.headers) == (403, False)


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
def test_what_is_wrong_is_a_problem(web: WebServer, method: str, path: str, body: bytes, status: int) -> None:
    answer = web.request(method, path, body=body)
    assert answer.status == status
    if status >= 400:
        assert answer.headers["content-type"] == "application/problem+json"
        assert answer.json["status"] == status
        assert answer.json["detail"]


def test_people_get_a_page_where_programs_get_a_problem(web: WebServer) -> None:
    page = web.request("GET", "//queue", Accept="text/html,*/*;q=0.8")
    assert (page.status, page.headers["content-type"]) == (404, "text/html; charset=utf-8")
    assert b"Page not found" in page.body
    for path in ("//queue", "/queue"):
        assert web.request("GET", path, Accept="*/*").json["code"] == "NOT_FOUND"


def test_each_caller_has_the_rights_of_its_key(ground: Sandbox) -> None:
    admin = ground.folder / "admin.key"
    assert tq("keys", "new", str(admin)).returncode == 0
    broker = ground.broker({"auth": {"required": "true", "admin_key_file": str(admin)}})
    broker.start_ready()
    key = admin.read_text().strip()
    web = WebServer(ground, broker.address)
    web.process = ground.process("web", web.process.argv, environ={"TQ_API_KEY": key})
    web.start()
    eventually(
        "the key of who started it is not for everybody", lambda: web.request("GET", "/queues").status == 401, broker
    )
    eventually("it leads", lambda: web.request("GET", "/queues", Authorization=f"Bearer {key}").status == 200, broker)
    made = web.request("POST", "/keys", {"name": "ro", "role": "viewer"}, Authorization=f"Bearer {key}")
    assert made.status == 201
    viewer = {"Authorization": f"Bearer {made.json['key']}"}
    assert web.request("GET", "/queues", **viewer).status == 200
    refused = web.request("POST", "/queues/q/pause", **viewer)
    assert (refused.status, refused.json["code"]) == (403, "PERMISSION_DENIED")
    assert web.request("DELETE", "/keys/ro", Authorization=f"Bearer {key}").status == 200
    eventually("it has ended", lambda: web.request("GET", "/queues", **viewer).status == 401, broker)


def test_without_a_broker_it_says_so(ground: Sandbox) -> None:
    web = WebServer(ground, "127.0.0.1:1")
    web.start()
    answer = web.request("GET", "/queues")
    assert (answer.status, answer.json["code"], answer.json["done"]) == (503, "UNAVAILABLE", "no")
    assert int(answer.headers["retry-after"]) >= 1


# ---- the page of the documentation -----------------------------------------------------------------------


def test_each_path_is_in_the_page() -> None:
    missing = {operation.path for operation in OPERATIONS if f"`{operation.path}`" not in PAGE}
    assert not missing


@pytest.fixture(scope="module")
def samples(shared_ground: Sandbox, shared_broker: Broker) -> None:
    shared_ground.worker(shared_broker, "tq.samples").start()


EXAMPLES = re.findall(r"^```(\w+)\n(.*?)^```$", PAGE.partition("\n## Conventions")[0], re.MULTILINE | re.DOTALL)
RUNNERS = {"sh": ["sh", "-ec"], "python": ["python", "-c"], "js": ["node", "--input-type=module", "-e"]}


@pytest.mark.usefixtures("samples")
@pytest.mark.parametrize("language", RUNNERS)
def test_the_examples_work(web: WebServer, language: str) -> None:
    if shutil.which(RUNNERS[language][0]) is None:
        pytest.skip(f"no {RUNNERS[language][0]} here")
    (text,) = [text for name, text in EXAMPLES if name == language]
    text = text.replace("127.0.0.1:8080", web.address).replace("curl ", "curl -fsS ")
    done = subprocess.run([*RUNNERS[language], text], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    if language != "sh":
        assert done.stdout == "completed\n"


@pytest.mark.skipif(shutil.which("go") is None, reason="no go here")
def test_the_worker_in_go_works(shared_ground: Sandbox, web: WebServer) -> None:
    source = (ROOT / "docs" / "examples" / "worker.go").read_text(encoding="utf-8")
    file = shared_ground.folder / "worker.go"
    file.write_text(source.replace("127.0.0.1:8080", web.address), encoding="utf-8")
    worker = shared_ground.folder / "worker"
    built = subprocess.run(
        ["go", "build", "-o", worker, file], capture_output=True, text=True, timeout=240, check=False
    )
    assert built.returncode == 0, built.stderr
    process = shared_ground.process("worker-in-go", [str(worker)])
    process.start()
    id = web.submit("upper", "default", payload="why")
    assert web.request("GET", f"/tasks/{id}/result?wait=30").json == "WHY", process.tail()
