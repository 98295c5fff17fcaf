"""Loading and reloading the TLS certificate of ``tq web``."""

import os
import re
import ssl
from pathlib import Path

import pytest

from tests.support.certificates import Signer
from tq.errors import ConfigError
from tq.web.api.grpc_server import _load_credentials
from tq.web.certificates import create_reloading_context


def shown(server: ssl.SSLContext, signer: Signer) -> str:
    """Return the name in the certificate that a client receives."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = ssl.create_default_context(cafile=signer.ca_file)
    client.check_hostname = False
    ends = [
        client.wrap_bio(to_client, to_server, server_hostname="localhost"),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    for end in ends * 3:
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            continue
    certificate = ends[0].getpeercert()
    assert certificate is not None
    ((_kind, name),) = certificate["subjectAltName"]
    return str(name)


def test_renewed_certificate_is_served(tmp_path: Path) -> None:
    signer = Signer(tmp_path)
    cert, key = signer.pair("old")
    server = create_reloading_context(cert, key)
    assert shown(server, signer) == "old"
    for file, new in zip((cert, key), signer.pair("new"), strict=True):
        os.replace(new, file)
    shown(server, signer)
    assert shown(server, signer) == "new"
    os.unlink(key)
    assert shown(server, signer) == "new", "half a pair is none yet"


def test_files_saved_on_windows_are_accepted(tmp_path: Path) -> None:
    signer = Signer(tmp_path)
    pair = signer.pair("n1")
    for file in pair:
        Path(file).write_bytes(Path(file).read_text().encode("utf-16"))
    assert shown(create_reloading_context(*pair), signer) == "n1"


def test_unusable_files_are_reported(tmp_path: Path) -> None:
    cert, key = Signer(tmp_path).pair("n1")
    with pytest.raises(ConfigError, match="cannot be used for HTTPS"):
        create_reloading_context(cert, str(tmp_path / "missing.key"))
    with pytest.raises(ConfigError, match="cannot be used for HTTPS"):
        create_reloading_context(key, cert)


def test_the_previous_certificate_is_served_until_both_files_are_renewed(tmp_path: Path) -> None:
    signer = Signer(tmp_path)
    (cert, key), (new_cert, new_key) = signer.pair("old"), signer.pair("new")
    server = create_reloading_context(cert, key)
    os.replace(new_cert, cert)
    assert [shown(server, signer) for _ in range(3)] == ["old"] * 3
    os.replace(new_key, key)
    assert shown(server, signer) == "new"


def test_a_renewal_with_the_same_modification_time_is_noticed(tmp_path: Path) -> None:
    signer = Signer(tmp_path)
    old, new = signer.pair("old"), signer.pair("new")
    for file in (*old, *new):
        os.utime(file, ns=(0, 0))
    server = create_reloading_context(*old)
    for source, target in zip(new, old, strict=True):
        os.replace(source, target)
    assert shown(server, signer) == "new"


def test_grpc_rejects_the_key_of_another_certificate(tmp_path: Path) -> None:
    signer = Signer(tmp_path)
    (cert, _), (_, key) = signer.pair("one"), signer.pair("other")
    with pytest.raises(ConfigError, match=re.escape(key)):
        _load_credentials(cert, key)
