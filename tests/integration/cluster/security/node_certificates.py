"""TLS certificates for real nodes."""

import shutil
from pathlib import Path

from tests.support.certificates import Signer


def issue(signer: Signer, folder: Path, name: str) -> dict[str, str]:
    """Issue a certificate and return the node's ``[tls]`` section. Reissuing overwrites the same files."""
    files = {
        "ca_file": str(folder / f"{name}-ca"),
        "cert_file": str(folder / f"{name}-cert"),
        "key_file": str(folder / f"{name}-key"),
    }
    for source, file in zip((signer.ca_file, *signer.pair("127.0.0.1")), files.values(), strict=True):
        shutil.copy(source, file)
    return {**files, "clients": "true"}
