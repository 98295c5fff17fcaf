"""Who has signed in at the page of one node is known at those of all."""

from __future__ import annotations

from urllib.parse import quote

from tests.integration.cluster.http import started
from tests.integration.cluster.processes import Ground, eventually, start_all, tq


def test_a_login_is_good_at_every_node(ground: Ground) -> None:
    admin = ground.folder / "admin.key"
    assert tq("keys", "new", str(admin)).returncode == 0
    nodes = ground.brokers(3, {"auth": {"required": "true", "admin_key_file": str(admin)}})
    start_all(nodes)
    here, there = [started(ground, node) for node in nodes[:2]]
    bearer = {"Authorization": f"Bearer {admin.read_text().strip()}"}
    key = here.ask("POST", "/keys", {"name": "ana", "role": "viewer"}, **bearer).json["key"]

    refused = here.ask("POST", "//login", body=b"key=tq_nonsense")
    assert (refused.status, "set-cookie" in refused.headers) == (401, False)
    entered = here.ask("POST", "//login", body=f"key={key}&next={quote('/queues?a=b')}".encode())
    assert (entered.status, entered.headers["location"]) == (303, "/queues?a=b")
    cookie = entered.headers["set-cookie"].partition(";")[0]
    assert key not in cookie
    for web in (here, there):
        assert web.ask("GET", "/queues", Cookie=cookie).status == 200
        assert web.ask("POST", "/queues/q/pause", Cookie=cookie).status == 403
        assert web.ask("GET", "/queues", Cookie=f"{cookie[:-1]}{'1' if cookie[-1] == '0' else '0'}").status == 401
    assert here.ask("DELETE", "/keys/ana", **bearer).status == 200
    eventually("it ends with its key", lambda: there.ask("GET", "/queues", Cookie=cookie).status == 401, there.process)
