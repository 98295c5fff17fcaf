"""A benchmark cluster that is secured like a production one: all connections use TLS, and clients use an API key.

The certificates are created with ``tq certs``, as a user would create them.
"""

import subprocess
from importlib.util import find_spec
from pathlib import Path

from tq import Client
from tq.bench.testbed import BenchCluster
from tq.devserver.processes import TQ_COMMAND, ProcessFailed, Settings
from tq.net.options import ConnectionOptions

HOST = "127.0.0.1"
NODE = "node"  # All nodes share one certificate, because they run on the same host.
PERMISSIONS = ("submit", "read", "work")
CERTS_SECONDS_MAX = 60.0


def can_make_certificates() -> bool:
    return find_spec("cryptography") is not None


class TlsBenchCluster(BenchCluster):
    def __init__(self, nodes: int, folder: Path, settings: Settings | None = None) -> None:
        """Create the certificates in ``folder`` and configure the brokers. Raises ``ProcessFailed``."""
        _run_certs("ca", "--directory", str(folder))
        _run_certs("issue", NODE, "--host", HOST, "--directory", str(folder))
        self._ca_file = folder / "ca.pem"
        files = {"ca_file": self._ca_file, "cert_file": folder / f"{NODE}.pem", "key_file": folder / f"{NODE}.key"}
        tls = {"clients": True, **{name: str(file) for name, file in files.items()}}
        super().__init__(nodes, settings={**(settings or {}), "tls": tls})

    def connect(self) -> Client:
        """Create an API key and return a client that uses it. Loopback brokers allow creating it without a key."""
        with Client(self.addresses, ca_file=self._ca_file) as anonymous:
            key = anonymous.create_key("bench", PERMISSIONS).key
        assert key is not None
        file = self.sandbox.folder / "bench.key"
        file.touch(0o600)
        file.write_text(key, "ascii")
        # The processes that the benchmark starts, such as workers, take their credentials from these variables.
        self.environ = {"TQ_CA_FILE": str(self._ca_file), "TQ_API_KEY_FILE": str(file)}
        self.connection_options = ConnectionOptions(self.addresses, ca_file=self._ca_file, api_key=file)
        return Client(self.addresses, ca_file=self._ca_file, api_key=file)


def _run_certs(*arguments: str) -> None:
    result = subprocess.run(
        [*TQ_COMMAND, "certs", *arguments], capture_output=True, text=True, timeout=CERTS_SECONDS_MAX
    )
    if result.returncode != 0:
        raise ProcessFailed(f"`tq certs {arguments[0]}` exited with code {result.returncode}\n{result.stderr}")
