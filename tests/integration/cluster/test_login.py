"""Who has signed in at the page of one node is known at those of all."""

from __future__ import annotations

from urllib.parse import quote

from tests.integration.cluster.http import start_web_server
from tests.integration.cluster.processes import Sandbox, eventually, start_all, tq


def test_a_login_is_good_at_every_node(ground: Sandbox) -> None:
    admin = ground.folder / "admin.key"
    assert tq("keys", "new", str(admin)).returncode == 0
    nodes = ground.brokers(3, {"auth": {"required": "true", "admin_key_file": str(admin)}})
    start_all(nodes)
    here, there = [start_web_server(ground, node) for node in nodes[:2]]
    bearer = {"Authorization": f"Bearer {admin.read_text().strip()}"}
    key = here.request("POST", "/keys", {"name": "ana", "role": "viewer"}, **bearer).json["key"]

    refused = here.request("POST", "//login", body=b"key=tq_nonsense")
    assert (refused.status, "set-cookie" in refused.headers) == (401, False)
    entered = here.request("POST", "//login", body=f"key={key}&next={quote('/queues?a=b')}".encode())
    assert (entered.status, entered.headers["location"]) == (303, "/queues?a=b")
    cookie = entered.headers["set-cookie"].partition(";")[0]
    assert key not in cookie
    for web in (here, there):
        assert web.request("GET", "/queues", Cookie=cookie).status == 200
        assert web.request("POST", "/queues/q/pause", Cookie=cookie).status == 403
        assert web.request("GET", "/queues", Cookie=f"{cookie[:-1]}{'1' if cookie[-1] == '0' else '0'}").status == 401
    assert here.request("DELETE", "/keys/ana", **bearer).status == 200
    eventually(
        "it ends with its key", lambda: there.request("GET", "/queues", Cookie=cookie).status == 401, there.process
    )
