"""A certificate authority for tests, which writes its certificates to a directory."""

import itertools
import ssl
from pathlib import Path
from typing import Any

import trustme


class Signer:
    """A certificate authority.

    Attributes:
        ca_file: The CA certificate that clients and nodes trust.
    """

    def __init__(self, folder: Path, name: str = "signer") -> None:
        self.ca = trustme.CA()
        self.ca_file = str(folder / f"{name}-ca.pem")
        self.ca.cert_pem.write_to_path(self.ca_file)
        self._stem = str(folder / name)
        self._numbers = itertools.count(1)

    def pair(self, *hosts: str, **more: Any) -> tuple[str, str]:
        """Issue a certificate, and return its path and its key's path. ``more`` goes to ``CA.issue_cert``."""
        leaf = self.ca.issue_cert(*hosts, **more)
        number = next(self._numbers)
        cert, key = f"{self._stem}-{number}.pem", f"{self._stem}-{number}.key"
        leaf.private_key_pem.write_to_path(key)
        Path(key).chmod(0o600)
        for index, blob in enumerate(leaf.cert_chain_pems):
            blob.write_to_path(cert, append=index > 0)
        return cert, key

    def section(self, *hosts: str, clients: str = "true") -> dict[str, Any]:
        """Return the ``[tls]`` section of a node at ``hosts``, which default to the loopback address."""
        cert, key = self.pair(*(hosts or ("127.0.0.1", "localhost")))
        return {"ca_file": self.ca_file, "cert_file": cert, "key_file": key, "clients": clients}

    def client(self) -> ssl.SSLContext:
        """Return a client context that trusts only this authority."""
        return ssl.create_default_context(cafile=self.ca_file)
