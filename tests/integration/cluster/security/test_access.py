"""Three brokers that require TLS and an API key.

A client, a worker and the CLI keep working across a failover. A client without these settings gets an error that names
the missing one.
"""

from pathlib import Path

import pytest

from tests.integration.cluster.processes import Sandbox, start_all, tq
from tests.support.certificates import Signer
from tq import Client
from tq.auth import api_keys
from tq.errors import ConfigError, Unauthenticated, Unsupported
from tq.system import RealRandom


def test_clients_and_workers_connect_with_tls_and_an_api_key(sandbox: Sandbox, tmp_path: Path) -> None:
    signer, key = Signer(sandbox.folder), tmp_path / "admin.key"
    key.write_text(api_keys.new(RealRandom()).text)
    key.chmod(0o600)
    cert, private = signer.pair("127.0.0.1")
    settings = {
        "cluster": {"profile": "fast"},
        "limits": {"disk_free_min_bytes": 0},
        "auth": {"required": True, "admin_key_file": str(key)},
        "tls": {"clients": True, "client_cert_file": cert, "client_key_file": private},
    }
    nodes = sandbox.brokers(3, settings)
    start_all(nodes)
    plain = ",".join(node.address for node in nodes)
    brokers, access = f"tqs://{plain}", {"TQ_CA_FILE": signer.ca_file, "TQ_API_KEY_FILE": str(key)}

    with Client(plain) as client, pytest.raises(Unsupported, match="tqs://"):
        client.submit("echo")
    with Client(brokers) as client, pytest.raises(ConfigError, match="ca_file="):
        client.submit("echo")
    with Client(brokers, ca_file=signer.ca_file) as client, pytest.raises(Unauthenticated, match="api_key="):
        client.submit("echo")

    worker = sandbox.worker(brokers, "tq.samples", environ=access)
    worker.start()
    with Client(brokers, ca_file=signer.ca_file, api_key=key, timeout=30) as client:
        assert client.wait(client.submit("echo", b"one").id, 30).result == b"one"
        leader = client.cluster_status()["cluster"]["leader"]
        next(node for node in nodes if node.name == leader).kill()
        assert client.wait(client.submit("echo", b"two").id, 30).result == b"two"
        (registered,) = client.workers()
        assert registered.types
    completed = tq("submit", "--type", "echo", "--payload", "three", "--wait", brokers=brokers, **access)
    assert (completed.returncode, "three" in completed.stdout) == (0, True), completed.stderr
    assert worker.stop() == 0
