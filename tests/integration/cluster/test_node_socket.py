"""The page of a node speaks with it by a socket in its directory, for who asks the page."""

from __future__ import annotations

from pathlib import Path

from tests.integration.cluster.http import WebServer
from tests.integration.cluster.processes import Sandbox, eventually, find_free_ports, tq


def test_a_change_is_written_down_with_the_address_of_who_made_it(ground: Sandbox) -> None:
    admin = ground.folder / "admin.key"
    assert tq("keys", "new", str(admin)).returncode == 0
    port = find_free_ports(1)[0]
    http = {"listen": f"127.0.0.1:{port}"}
    broker = ground.broker({"auth": {"required": "true", "admin_key_file": str(admin)}, "http": http})
    broker.start_ready()
    web = WebServer(ground, broker.address)
    web.port, web.address = port, f"127.0.0.1:{port}"
    proxied = {"Authorization": f"Bearer {admin.read_text().strip()}", "X-Forwarded-For": "192.0.2.7"}
    eventually("it leads", lambda: web.request("GET", "/queues", **proxied).status == 200, broker)
    assert web.request("POST", "/keys", {"name": "ro", "role": "viewer"}, **proxied).status == 201
    (change,) = web.request("GET", "/audit", **proxied).json["items"]
    assert (change["by"], change["address"]) == ("file-admin", "192.0.2.7")
    (place,) = Path(ground.folder).rglob("page.sock")
    assert place.parent.stat().st_mode & 0o077 == 0
    assert broker.stop() == 0
    assert not place.exists()
