"""A real Kubernetes control plane on a simulated host: etcd, the API server and the controller manager."""

import http.client
import json
import os
import secrets
import select
import ssl
import sys
import threading
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from tests.system.deploy.containers import eventually
from tests.system.hosts.network import Network

PORT = 6443
# The controllers for machines are left out, because they would delete pods whose machine does not exist.
CONTROLLERS = (
    "cronjob,deployment,disruption,garbagecollector,job,namespace,pvc-protection,replicaset,serviceaccount,statefulset"
)
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"  # has `tq` and `python3`, like the image


class ControlPlane:
    """The control plane's processes, which end with the network.

    Attributes:
        environ: The environment in which ``kubectl`` and ``helm`` reach this control plane and no other.
    """

    def __init__(self, network: Network) -> None:
        self.network = network
        self.host = network.host("kubernetes")
        folder = self.host.folder
        self.ca_file = folder / "apiserver.crt"
        self._token = secrets.token_hex()
        self._lock = threading.Lock()
        self._connection: http.client.HTTPSConnection | None = None
        self.environ = {"PATH": PATH, "HOME": str(folder), "KUBECONFIG": str(self._write_kubeconfig(folder))}
        (folder / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        key = rsa.generate_private_key(65537, 2048).private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        )
        (folder / "accounts.key").write_bytes(key)
        self._start("etcd", f"--data-dir={folder}/etcd")
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={self.host.address}",
            f"--secure-port={PORT}",
            f"--cert-dir={folder}",
            f"--token-auth-file={folder}/tokens.csv",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=198.19.0.0/24",
            "--service-account-issuer=https://kubernetes",
            f"--service-account-key-file={folder}/accounts.key",
            f"--service-account-signing-key-file={folder}/accounts.key",
        )
        eventually("the API server is ready", self._is_ready, self.logs, timeout=300)
        self._start(
            "kube-controller-manager",
            f"--kubeconfig={self.environ['KUBECONFIG']}",
            f"--controllers={CONTROLLERS}",
            "--leader-elect=false",
            "--secure-port=0",
        )

    def request(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Send a request as the administrator. Return the response's status and body."""
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content_type}
        with self._lock:
            if self._connection is None or self._connection.sock is None or self._is_hung_up():
                self._connection = self.host.call(self._connect)
            try:
                self._connection.request(method, path, None if body is None else json.dumps(body), headers)
                response = self._connection.getresponse()
                is_json = response.getheader("Content-Type") == "application/json"
                return response.status, json.load(response) if is_json else response.read()
            except BaseException:
                self._connection.close()
                raise

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()

    def logs(self) -> str:
        return "\n".join(process.tail(10) for process in self.host.processes)

    def _is_hung_up(self) -> bool:
        """Return whether the server has closed the idle connection, and close it here too."""
        if is_readable := bool(select.select([self._connection.sock], [], [], 0)[0]):
            self._connection.close()
        return is_readable

    def _connect(self) -> http.client.HTTPSConnection:
        """Connect from the control plane's host. Any thread can then use the socket."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.ca_file)
        connection = http.client.HTTPSConnection(self.host.address, PORT, timeout=90, context=context)
        connection.auto_open = False  # A new socket would be outside the simulated network.
        try:
            connection.connect()
        except OSError:
            connection.close()
            raise
        return connection

    def _start(self, *argv: str) -> None:
        self.host.process(argv[0], argv).start()

    def _is_ready(self) -> bool:
        try:
            return self.request("GET", "/readyz")[0] == 200
        except OSError:  # The server has not written its certificate, or is not listening yet.
            return False

    def _write_kubeconfig(self, folder: Path) -> Path:
        cluster = {"server": f"https://{self.host.address}:{PORT}", "certificate-authority": str(self.ca_file)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        file = folder / "kubeconfig"
        file.write_text(json.dumps(config))
        file.chmod(0o600)
        return file
