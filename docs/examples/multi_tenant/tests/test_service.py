"""Tests for the service on the in-memory broker, with a Python stand-in for the Node.js worker."""

import io
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.request import Request

import pytest
from documents import callbacks, database, tasks
from documents.web import api
from fastapi.testclient import TestClient

from tq import App
from tq.testing import MemoryBroker, memory_broker

LONG = "word " * 20
DAY = 24 * 3600
fake_node = App()


@fake_node.task(name="count_words", queue="documents.node")
def count_words(text: str) -> int:
    return len(text.split())


class Tenant:
    def __init__(self, name: str, client: TestClient) -> None:
        password, self.secret = database.add_tenant(name, f"https://{name}.example/")
        self.auth, self.client = (name, password), client
        self.events: list[dict[str, Any]] = []
        self.is_down = False

    def request(self, method: str, path: str, **body: Any) -> Any:
        return self.client.request(method, path, json=body or None, auth=self.auth)

    def receive(self, request: Request) -> io.BytesIO:
        if self.is_down:
            raise ConnectionRefusedError
        headers = {name.title(): value for name, value in request.header_items()}
        assert isinstance(request.data, bytes)
        assert callbacks.is_authentic(self.secret, headers, request.data)
        assert not callbacks.is_authentic(self.secret, headers, request.data + b" ")
        self.events.append(json.loads(request.data))
        return io.BytesIO()


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker:
        broker.run(tasks.app)
        broker.run(fake_node)
        yield broker


@pytest.fixture
def add_tenant(
    broker: MemoryBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[[str], Tenant]]:
    by_url: dict[str, Tenant] = {}
    monkeypatch.setenv("DOCUMENTS_DB", str(tmp_path / "documents.db"))
    monkeypatch.setattr(callbacks, "urlopen", lambda request, timeout: by_url[request.full_url].receive(request))
    with TestClient(api) as client:
        yield lambda name: by_url.setdefault(f"https://{name}.example/", Tenant(name, client))


@pytest.fixture
def acme(add_tenant: Callable[[str], Tenant]) -> Tenant:
    return add_tenant("acme")


@pytest.mark.parametrize(
    ("content", "action", "state"),
    [
        ("short", None, "published"),
        (" ", None, "failed"),
        (LONG, "approve", "published"),
        (LONG, "reject", "rejected"),
        (LONG, "cancel", "cancelled"),
        (LONG, None, "failed"),  # The deadline passes while the task is suspended.
    ],
)
def test_every_outcome_reaches_the_record_and_the_tenant(
    broker: MemoryBroker, acme: Tenant, content: str, action: str | None, state: str
) -> None:
    for _ in range(2):
        assert acme.request("PUT", "/documents/a", content=content).status_code == 202
    broker.advance(60)
    if action == "cancel":
        acme.request("DELETE", "/documents/a/processing")
    elif action:
        acme.request("PUT", "/documents/a/approval", approved=action == "approve")
    broker.advance(8 * DAY)
    assert acme.request("GET", "/documents/a").json() == state
    assert acme.request("GET", "/documents/a/progress").text == f"event: end\ndata: {state}\n\n"
    assert acme.events == [{"document": "a", "state": state}]


def test_callback_is_retried(broker: MemoryBroker, acme: Tenant) -> None:
    acme.is_down = True
    acme.request("PUT", "/documents/a", content="short")
    broker.advance(60)
    assert (acme.request("GET", "/documents/a").json(), acme.events) == ("published", [])
    acme.is_down = False
    broker.advance(3600)
    assert acme.events == [{"document": "a", "state": "published"}]


def test_callbacks_are_limited_per_tenant(
    broker: MemoryBroker, acme: Tenant, add_tenant: Callable[[str], Tenant]
) -> None:
    globex = add_tenant("globex")
    broker.advance(1)
    broker.client.pause_limit("documents.callbacks", 3600, key="acme")
    for tenant in (acme, globex):
        tenant.request("PUT", "/documents/a", content="short")
    broker.advance(60)
    assert (len(acme.events), len(globex.events)) == (0, 1)


def test_tenant_cannot_reach_another_tenants_document(acme: Tenant, add_tenant: Callable[[str], Tenant]) -> None:
    globex = add_tenant("globex")
    acme.request("PUT", "/documents/a", content=LONG)
    assert globex.request("GET", "/documents/a/progress").status_code == 404
    assert globex.request("PUT", "/documents/a/approval", approved=True).status_code == 404
    assert globex.request("DELETE", "/documents/a/processing").status_code == 404
    globex.auth = ("acme", globex.auth[1])
    assert globex.request("GET", "/documents/a").status_code == 401


def test_quota_delays_only_its_tenant(broker: MemoryBroker, acme: Tenant, add_tenant: Callable[[str], Tenant]) -> None:
    globex = add_tenant("globex")
    broker.advance(1)
    broker.client.set_limit("documents.daily", quota="1/d", key="acme")
    for tenant in (acme, globex):
        for name in "ab":
            tenant.request("PUT", f"/documents/{name}", content="short")
    broker.advance(60)
    assert (len(acme.events), len(globex.events)) == (1, 2)
    broker.advance(DAY)
    assert len(acme.events) == 2


def test_report_is_sent_every_night(broker: MemoryBroker, acme: Tenant) -> None:
    assert acme.request("PUT", "/report-schedule", tz="Mars/Olympus").status_code == 422
    assert acme.request("PUT", "/report-schedule", tz="Asia/Tokyo").status_code == 204
    acme.request("PUT", "/documents/a", content="short")
    broker.advance(2 * DAY)
    assert acme.events[1:] == [{"report": {"published": 1}}] * 2


def test_erasure_removes_only_one_tenant(
    broker: MemoryBroker, acme: Tenant, add_tenant: Callable[[str], Tenant]
) -> None:
    for tenant in (acme, add_tenant("globex")):
        tenant.request("PUT", "/report-schedule", tz="UTC")
        tenant.request("PUT", "/documents/a", content=LONG)
    broker.advance(60)
    others = [(task.id, task.state) for task in broker.client.list_all(owner="globex")]
    broker.client.erase("acme")
    assert acme.events == [{"document": "a", "state": "cancelled"}]
    assert [(task.id, task.state) for task in broker.client.list_all()] == others
    assert [schedule.name for schedule in broker.client.crons()] == ["documents.report.globex"]
