"""A web UI login at one node is valid at every node."""

from urllib.parse import quote

from tests.integration.cluster.http import start_web_server
from tests.integration.cluster.processes import Sandbox, eventually, start_all, tq


def test_login_is_valid_at_every_node(sandbox: Sandbox) -> None:
    admin = sandbox.folder / "admin.key"
    assert tq("keys", "new", str(admin)).returncode == 0
    nodes = sandbox.brokers(3, {"auth": {"required": "true", "admin_key_file": str(admin)}})
    start_all(nodes)
    first, second = [start_web_server(sandbox, node) for node in nodes[:2]]
    bearer = {"Authorization": f"Bearer {admin.read_text().strip()}"}
    key = first.request("POST", "/keys", {"name": "ana", "role": "viewer"}, **bearer).json["key"]

    rejected = first.request("POST", "//login", body=b"key=tq_nonsense")
    assert (rejected.status, "set-cookie" in rejected.headers) == (401, False)
    login = first.request("POST", "//login", body=f"key={key}&next={quote('/queues?a=b')}".encode())
    assert (login.status, login.headers["location"]) == (303, "/queues?a=b")
    cookie = login.headers["set-cookie"].partition(";")[0]
    assert key not in cookie
    for web in (first, second):
        assert web.request("GET", "/queues", Cookie=cookie).status == 200
        assert web.request("POST", "/queues/q/pause", Cookie=cookie).status == 403
        assert web.request("GET", "/queues", Cookie=f"{cookie[:-1]}{'1' if cookie[-1] == '0' else '0'}").status == 401
    assert first.request("DELETE", "/keys/ana", **bearer).status == 200
    eventually(
        "revoking the key ends the login",
        lambda: second.request("GET", "/queues", Cookie=cookie).status == 401,
        second.process,
    )
