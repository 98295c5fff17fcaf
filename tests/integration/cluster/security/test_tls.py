"""Three real brokers with TLS for peers and clients: an untrusted certificate, and reloading certificates."""

import os
import signal

from tests.integration.cluster.processes import Broker, Sandbox, Wire, eventually
from tests.integration.cluster.security.node_certificates import issue
from tests.support.certificates import Signer
from tq.protocol import messages as m

SETTINGS = {"cluster": {"profile": "fast"}, "limits": {"disk_free_min_bytes": 0}}


def may_lose(node: Broker, signer: Signer) -> int:
    with Wire(node.address, tls=signer.client()) as wire:
        wire.send(m.ClusterStatus(1))
        return int(wire.receive(1)[0].status["may_lose"])


def test_untrusted_node_is_rejected_until_its_certificate_is_replaced(sandbox: Sandbox) -> None:
    trusted, untrusted = Signer(sandbox.folder, "ours"), Signer(sandbox.folder, "strange")
    nodes = sandbox.brokers(3, SETTINGS)
    for node, signer in zip(nodes, (trusted, trusted, untrusted), strict=True):
        config = sandbox.folder / f"{node.name}.toml"
        lines = "".join(f'{key} = "{value}"\n' for key, value in issue(signer, sandbox.folder, node.name).items())
        config.write_text(config.read_text() + f"[tls]\n{lines}")
        node.start()
    eventually(
        "the third node's certificate is rejected", lambda: "certificate" in nodes[0].log.read_text().lower(), nodes[0]
    )
    assert not any(node.is_ready() for node in nodes)
    issue(trusted, sandbox.folder, "n3")
    os.kill(nodes[2].pid, signal.SIGHUP)
    for node in nodes:
        node.wait_ready()
    eventually("all nodes are reachable", lambda: may_lose(nodes[2], trusted) == 1, nodes[2])
