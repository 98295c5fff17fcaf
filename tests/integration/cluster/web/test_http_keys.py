"""The HTTP API with different kinds of API keys, against a real broker."""

from collections.abc import Iterator

import pytest

from tests.integration.cluster.http import WebServer, start_web_server
from tests.integration.cluster.processes import Sandbox, tq
from tq import Client


@pytest.fixture(scope="module")
def cluster(shared_sandbox: Sandbox) -> Iterator[tuple[WebServer, Client]]:
    admin = shared_sandbox.folder / "http-admin.key"
    assert tq("keys", "new", str(admin)).returncode == 0
    broker = shared_sandbox.broker({"auth": {"required": "true", "admin_key_file": str(admin)}})
    broker.start_ready()
    with Client(broker.address, api_key=admin) as client:
        yield start_web_server(shared_sandbox, broker), client


@pytest.mark.parametrize(
    ("name", "permissions", "queues"),
    [("all", "operator", []), ("bound", "operator", ["shop"]), ("operate", ["operate"], [])],
)
def test_idempotency_key_belongs_to_one_request(
    cluster: tuple[WebServer, Client], name: str, permissions: str | list[str], queues: list[str]
) -> None:
    web, client = cluster
    key = client.create_key(name, permissions, queues=queues).key
    statuses = [
        web.request("POST", f"/queues/shop/{action}", Authorization=f"Bearer {key}", Idempotency_Key="1").status
        for action in ("pause", "pause", "resume")
    ]
    assert statuses == [200, 200, 422]


def test_secret_may_contain_any_letter(cluster: tuple[WebServer, Client]) -> None:
    web, client = cluster
    secret = "grünes-Fahrrad-voilà"  # In UTF-8 it ends with a byte that is white space in Latin-1.
    client.create_key("ute", "viewer", key=f"ute:{secret}")
    for encoding in ("utf-8", "latin-1"):
        header = f"Bearer ute:{secret}".encode(encoding).decode("latin-1")
        assert web.request("GET", "/queues", Authorization=header).status == 200


def test_only_static_files_may_be_cached(cluster: tuple[WebServer, Client]) -> None:
    web, client = cluster
    key = {"Authorization": f"Bearer {client.create_key('reader', 'viewer').key}"}
    id = client.submit("question", promise=True).id
    client.complete(id, b"private", content_type="text/plain")
    for path in (f"/tasks/{id}", f"/tasks/{id}/result", "/unknown", "//", "//static/unknown"):
        assert web.request("GET", path, **key).headers["cache-control"] == "no-store", path
    assert "immutable" in web.request("GET", "//static/page.css").headers["cache-control"]


def test_form_with_too_many_fields_is_not_a_server_error(cluster: tuple[WebServer, Client]) -> None:
    web, _client = cluster
    assert web.request("POST", "//login", body=b"a=1&" * 1_000).status < 500
