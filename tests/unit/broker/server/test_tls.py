"""Tests for TLS between nodes, which need certificates from the cluster's CA, and for certificate warnings."""

import ssl
from datetime import UTC, datetime, timedelta
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import attrs
import pytest
import structlog.testing
import trio
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from tests.support.certificates import Signer
from tests.unit.broker.rig import CONFIG
from tq.broker.server import tls
from tq.config import Config, TlsSection
from tq.errors import ConfigError


def node(signer: Signer) -> TlsSection:
    return TlsSection(signer.ca_file, *signer.pair("some.cluster"))


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Signer:
    return Signer(tmp_path_factory.mktemp("ours"), "ours")


@pytest.fixture(scope="module")
def others(tmp_path_factory: pytest.TempPathFactory) -> Signer:
    return Signer(tmp_path_factory.mktemp("others"), "others")


async def exchange(server: ssl.SSLContext, client: ssl.SSLContext | None) -> tuple[Any, Any]:
    """Return what each end received from the other, or the error that it raised."""
    obtained: dict[str, Any] = {}
    ends = trio.testing.memory_stream_pair()

    async def talk(name: str, stream: trio.abc.Stream, sends: bytes) -> None:
        try:
            await stream.send_all(sends)
            obtained[name] = bytes(await stream.receive_some(100))
        except trio.BrokenResourceError as error:
            obtained[name] = error
        await stream.aclose()

    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            wrapped = trio.SSLStream(ends[0], server, server_side=True, https_compatible=True)
            nursery.start_soon(talk, "server", wrapped, b"from the server")
            dialed: trio.abc.Stream = ends[1]
            if client is not None:
                dialed = trio.SSLStream(ends[1], client, https_compatible=True)
            nursery.start_soon(talk, "client", dialed, b"from the client")
    return obtained["server"], obtained["client"]


async def test_nodes_with_the_same_ca_can_connect(ours: Signer) -> None:
    server, _ = tls.peer_contexts(node(ours))
    _, client = tls.peer_contexts(node(ours))
    assert await exchange(server, client) == (b"from the client", b"from the server")


async def test_certificate_of_another_ca_is_rejected_by_both_sides(ours: Signer, others: Signer) -> None:
    server, client = tls.peer_contexts(node(ours))
    foreign_server, foreign_client = tls.peer_contexts(node(others))
    received, _ = await exchange(server, foreign_client)
    assert isinstance(received, trio.BrokenResourceError)
    _, received = await exchange(foreign_server, client)
    assert isinstance(received, trio.BrokenResourceError)


async def test_peer_without_a_certificate_is_rejected(ours: Signer) -> None:
    server, _ = tls.peer_contexts(node(ours))
    bare = ssl.create_default_context(cafile=ours.ca_file)
    bare.check_hostname = False
    received, _ = await exchange(server, bare)
    assert isinstance(received, trio.BrokenResourceError)


async def test_plaintext_peer_is_rejected(ours: Signer) -> None:
    server, _ = tls.peer_contexts(node(ours))
    received, _ = await exchange(server, None)
    assert isinstance(received, trio.BrokenResourceError)


def test_unusable_files_are_named_in_the_error(ours: Signer, tmp_path: Path) -> None:
    good = node(ours)
    with pytest.raises(ConfigError, match=r"tls.cert_file = .*nowhere.*: No such file"):
        tls.peer_contexts(TlsSection(good.ca_file, str(tmp_path / "nowhere"), good.key_file))
    nonsense = tmp_path / "nonsense.pem"
    nonsense.write_text("no certificate")
    with pytest.raises(ConfigError, match=r"\[tls\].*nonsense"):
        tls.peer_contexts(TlsSection(str(nonsense), good.cert_file, good.key_file))
    other = node(ours)
    with pytest.raises(ConfigError, match="key_file does not match the certificate"):
        tls.peer_contexts(TlsSection(good.ca_file, good.cert_file, other.key_file))
    with pytest.raises(ConfigError, match="cert_file contains no PEM certificate"):
        tls.peer_contexts(TlsSection(good.ca_file, good.key_file, good.cert_file))
    binary = tmp_path / "binary.cer"  # Windows exports certificates in this form.
    binary.write_bytes(ssl.PEM_cert_to_DER_cert(Path(good.cert_file).read_text()))
    with pytest.raises(ConfigError, match="cert_file contains no PEM certificate"):
        tls.peer_contexts(TlsSection(good.ca_file, str(binary), good.key_file))
    with pytest.raises(ConfigError, match="key_file contains no PEM private key"):
        tls.peer_contexts(TlsSection(good.ca_file, good.cert_file, str(nonsense)))
    with pytest.raises(ConfigError, match=r"tls\.ca_file = .*: Is a directory"):
        tls.peer_contexts(TlsSection(str(tmp_path), good.cert_file, good.key_file))


def for_clients(cert: str, key: str) -> list[str]:
    """Return the warnings about a certificate for clients."""
    actual: list[str] = []
    config = attrs.evolve(CONFIG, tls=TlsSection(client_cert_file=cert, client_key_file=key))
    tls.client_context(config, actual.append)
    return actual


def test_missing_intermediate_certificate_causes_a_warning(tmp_path: Path) -> None:
    """certbot writes cert.pem next to fullchain.pem."""
    root = Signer(tmp_path)
    root.ca = root.ca.create_child_ca()
    cert, key = root.pair("127.0.0.1")
    chain = Path(cert).read_text()
    alone = chain[: chain.index("-----END CERTIFICATE-----\n") + 26]
    assert chain != alone
    Path(cert).write_text(alone)
    (reported,) = for_clients(cert, key)
    assert "fullchain.pem" in reported
    Path(cert).write_text(chain + Path(root.ca_file).read_text())
    assert for_clients(cert, key) == []


def test_ca_that_newer_python_rejects_causes_a_warning(tmp_path: Path) -> None:
    """A client requires a key usage in CA certificates, which a plain ``openssl req -x509`` omits."""
    ca_key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "old CA")])
    now = datetime.now(UTC)

    def issued(subject: x509.Name, key: ec.EllipticCurvePrivateKey, *extensions: x509.ExtensionType) -> bytes:
        builder = x509.CertificateBuilder(
            name, subject, key.public_key(), x509.random_serial_number(), now, now + timedelta(days=9)
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
        return builder.sign(ca_key, hashes.SHA256()).public_bytes(Encoding.PEM)

    own = x509.SubjectKeyIdentifier.from_public_key(ca_key.public_key())
    ca = issued(name, ca_key, x509.BasicConstraints(ca=True, path_length=None), own)
    node_key = ec.generate_private_key(ec.SECP256R1())
    names = x509.SubjectAlternativeName([x509.IPAddress(IPv4Address("127.0.0.1"))])
    signed_by = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)
    leaf = issued(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "n1")]), node_key, names, signed_by)
    files = [str(tmp_path / name) for name in ("ca.pem", "n1.pem", "n1.key")]
    private = node_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    for file, data in zip(files, (ca, leaf, private), strict=True):
        Path(file).write_bytes(data)
    actual: list[str] = []
    tls.client_context(attrs.evolve(CONFIG, tls=TlsSection(*files)), actual.append)
    (reported,) = actual
    assert "strict X.509" in reported
    assert "key usage" in reported


# ---- self-test at startup --------------------------------------------------------------------------------


def warnings(files: TlsSection) -> list[str]:
    """Return the warnings that a broker logs at startup with these files."""
    with structlog.testing.capture_logs() as logs:
        tls.peer_contexts(files)
    return [line["event"] for line in logs if line["log_level"] == "warning"]


def test_valid_files_cause_no_warning(ours: Signer) -> None:
    assert warnings(node(ours)) == []


def test_another_ca_causes_only_a_warning(ours: Signer, others: Signer) -> None:
    """The other nodes may trust that CA, because each has its own ca_file."""
    own = node(ours)
    (warning,) = warnings(TlsSection(others.ca_file, own.cert_file, own.key_file))
    assert warning.startswith("other nodes may reject")
    assert "cert_file is not signed by a CA in ca_file" in warning


def test_expired_certificate_causes_a_warning(ours: Signer, tmp_path: Path) -> None:
    leaf = ours.ca.issue_cert("old.cluster", not_after=datetime(2020, 1, 1, tzinfo=UTC))
    leaf.private_key_and_cert_chain_pem.write_to_path(str(tmp_path / "old.pem"))
    (warning,) = warnings(TlsSection(ours.ca_file, str(tmp_path / "old.pem"), str(tmp_path / "old.pem")))
    assert "has expired" in warning


@pytest.mark.parametrize("purpose", [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
def test_certificate_for_one_direction_causes_a_warning(tmp_path: Path, purpose: x509.ObjectIdentifier) -> None:
    """Public CAs and some tools issue these. A cluster in which one node has one still has a quorum."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "n1")])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now, now + timedelta(days=1))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([purpose]), critical=False)
        .sign(key, hashes.SHA256())
    )
    cert, private = tmp_path / "cert.pem", tmp_path / "key.pem"
    cert.write_bytes(certificate.public_bytes(Encoding.PEM))
    private.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    (warning,) = warnings(TlsSection(str(cert), str(cert), str(private)))
    assert "both server and client authentication" in warning


def test_key_with_a_passphrase_is_rejected_without_a_prompt(ours: Signer, tmp_path: Path) -> None:
    own = node(ours)
    key = load_pem_private_key(Path(own.key_file).read_bytes(), None)
    locked = tmp_path / "locked.pem"
    locked.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret")))
    with pytest.raises(ConfigError, match="is protected by a passphrase"):
        tls.peer_contexts(TlsSection(own.ca_file, own.cert_file, str(locked)))


# ---- clients -------------------------------------------------------------------------------------------


def handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> None:
    tls._handshake_in_memory(server, client, "127.0.0.1")


def test_client_cannot_choose_a_slow_curve(ours: Signer) -> None:
    cert, key = ours.pair("127.0.0.1")
    server = tls.client_context(
        Config(tls=TlsSection(client_cert_file=cert, client_key_file=key)), prefer_fast_curve=True
    )
    client = ours.client()
    handshake(server, client)
    client.set_ecdh_curve("secp521r1")
    with pytest.raises(ssl.SSLError, match="NO_SUITABLE_KEY_SHARE"):
        handshake(server, client)


def test_another_curve_is_used_if_the_fast_one_is_forbidden(ours: Signer, monkeypatch: pytest.MonkeyPatch) -> None:
    cert, key = ours.pair("127.0.0.1")
    as_client = tls._test_client_context

    def strict(files: tls.CertificateFiles) -> ssl.SSLContext:
        context = as_client(files)
        context.set_ecdh_curve("secp384r1")
        return context

    monkeypatch.setattr(tls, "_test_client_context", strict)
    server = tls.client_context(
        Config(tls=TlsSection(client_cert_file=cert, client_key_file=key)), prefer_fast_curve=True
    )
    client = ours.client()
    client.set_ecdh_curve("secp384r1")
    handshake(server, client)
