"""A test bed as a cluster on several machines has it: nodes, clients and workers
speak TLS, and each client shows a key.

The certificates are made by ``tq certs``, as a user makes them.
"""

from __future__ import annotations

import subprocess
from importlib.util import find_spec
from pathlib import Path

from tq import Client
from tq.bench.processes import TQ_COMMAND, ProcessFailed
from tq.bench.testbed import BenchCluster

HOST = "127.0.0.1"
NODE = "node"  # one certificate for all: they are on one machine
PERMISSIONS = ("submit", "read", "work")
CERTS_SECONDS_MAX = 60.0


def can_make_certificates() -> bool:
    return find_spec("cryptography") is not None


class TlsBenchCluster(BenchCluster):
    def __init__(self, nodes: int, folder: Path) -> None:
        """folder: for the certificates. Raises ProcessFailed."""
        _run_certs("ca", "--folder", str(folder))
        _run_certs("issue", NODE, "--host", HOST, "--folder", str(folder))
        self._ca_file = folder / "ca.pem"
        files = {"ca_file": self._ca_file, "cert_file": folder / f"{NODE}.pem", "key_file": folder / f"{NODE}.key"}
        super().__init__(
            nodes, settings={"tls": {"clients": True, **{name: str(file) for name, file in files.items()}}}
        )

    def connect(self) -> Client:
        """The brokers are on loopback and ask for no key, so the first one can be made without another."""
        with Client(self.addresses, ca_file=self._ca_file) as first:
            key = first.create_key("bench", PERMISSIONS).key
        assert key is not None
        file = self.sandbox.folder / "bench.key"
        file.touch(0o600)
        file.write_text(key, "ascii")
        self.environ = {"TQ_CA_FILE": str(self._ca_file), "TQ_API_KEY_FILE": str(file)}
        return Client(self.addresses, ca_file=self._ca_file, api_key=file)


def _run_certs(*arguments: str) -> None:
    done = subprocess.run([*TQ_COMMAND, "certs", *arguments], capture_output=True, text=True, timeout=CERTS_SECONDS_MAX)
    if done.returncode != 0:
        raise ProcessFailed(f"`tq certs {arguments[0]}` exited with code {done.returncode}\n{done.stderr}")
