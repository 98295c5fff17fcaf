"""The built-in web UI connects to its broker through a Unix socket, and forwards the visitor's address."""

from pathlib import Path

from tests.integration.cluster.http import WebServer
from tests.integration.cluster.processes import Sandbox, eventually, find_free_ports, tq


def test_audit_log_records_the_address_of_the_visitor(sandbox: Sandbox) -> None:
    admin = sandbox.folder / "admin.key"
    assert tq("keys", "new", str(admin)).returncode == 0
    port = find_free_ports(1)[0]
    http = {"listen": f"127.0.0.1:{port}"}
    broker = sandbox.broker({"auth": {"required": "true", "admin_key_file": str(admin)}, "http": http})
    broker.start_ready()
    web = WebServer(sandbox, broker.address)
    web.port, web.address = port, f"127.0.0.1:{port}"
    proxied = {"Authorization": f"Bearer {admin.read_text().strip()}", "X-Forwarded-For": "192.0.2.7"}
    eventually("the broker is the leader", lambda: web.request("GET", "/queues", **proxied).status == 200, broker)
    assert web.request("POST", "/keys", {"name": "ro", "role": "viewer"}, **proxied).status == 201
    (change,) = web.request("GET", "/audit", **proxied).json["items"]
    assert (change["by"], change["address"]) == ("file-admin", "192.0.2.7")
    (socket_path,) = Path(sandbox.folder).rglob("page.sock")
    assert socket_path.parent.stat().st_mode & 0o077 == 0
    assert broker.stop() == 0
    assert not socket_path.exists()
