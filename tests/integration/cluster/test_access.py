"""Three real brokers that take clients over TLS and with a key only: a client, a worker and the command line come in,
and stay while the leader dies. Who comes otherwise is told what to do."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.cluster.processes import Sandbox, start_all, tq
from tests.support.certificates import Signer
from tq import Client
from tq.auth import api_keys
from tq.errors import ConfigError, Unauthenticated, Unsupported
from tq.system import RealRandom


def test_clients_and_workers_come_over_tls_with_a_key(ground: Sandbox, tmp_path: Path) -> None:
    signer, key = Signer(ground.folder), tmp_path / "admin.key"
    key.write_text(api_keys.new(RealRandom()).text)
    key.chmod(0o600)
    cert, private = signer.pair("127.0.0.1")
    settings = {
        "cluster": {"profile": "fast"},
        "limits": {"disk_free_min_bytes": 0},
        "auth": {"required": True, "admin_key_file": str(key)},
        "tls": {"clients": True, "client_cert_file": cert, "client_key_file": private},
    }
    nodes = ground.brokers(3, settings)
    start_all(nodes)
    plain = ",".join(node.address for node in nodes)
    brokers, access = f"tqs://{plain}", {"TQ_CA_FILE": signer.ca_file, "TQ_API_KEY_FILE": str(key)}

    with Client(plain) as client, pytest.raises(Unsupported, match="tqs://"):
        client.submit("echo")
    with Client(brokers) as client, pytest.raises(ConfigError, match="ca_file="):
        client.submit("echo")
    with Client(brokers, ca_file=signer.ca_file) as client, pytest.raises(Unauthenticated, match="api_key="):
        client.submit("echo")

    worker = ground.worker(brokers, "tq.samples", environ=access)
    worker.start()
    with Client(brokers, ca_file=signer.ca_file, api_key=key, timeout=30) as client:
        assert client.wait(client.submit("echo", b"one").id, 30).result == b"one"
        leader = client.cluster_status()["cluster"]["leader"]
        next(node for node in nodes if node.name == leader).kill()
        assert client.wait(client.submit("echo", b"two").id, 30).result == b"two"
        (known,) = client.workers()
        assert known.types
    done = tq("submit", "--type", "echo", "--payload", "three", "--wait", brokers=brokers, **access)
    assert (done.returncode, "three" in done.stdout) == (0, True), done.stderr
    assert worker.stop() == 0
