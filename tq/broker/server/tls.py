"""TLS: between the nodes, and for clients.

**Nodes** show each other a certificate of the cluster's own signer, or there is no connection. Names in it are not
compared with addresses: whoever has a certificate of this signer is a node of this cluster, and which one it says
inside (``tq/raft/transport``), together with the secret. A node dials and is dialed with one certificate.

**Clients** show none, and look whether the one that they see is for the host that they dialed.

What is wrong with a certificate would otherwise show at somebody else, so each is tried here first, in memory.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NoReturn

import attrs
import structlog

from tq.config import Config, TlsSection, describe_exposure, parse_address
from tq.errors import ConfigError, Unsupported
from tq.util import user_files

Warn = Callable[[str], object]

OPENSSL_ERRORS: Final = {
    "certificate has expired": "the certificate has expired. Issue a new one",
    "certificate is not yet valid": "the certificate is not valid yet. Check its dates and this machine's clock",
    "unable to get local issuer certificate": "the certificate in {cert} is not signed by a CA in ca_file",
    "unable to get issuer certificate": "the certificate in {cert} is not signed by a CA in ca_file",
    "self-signed certificate": "the certificate in {cert} is not signed by a CA in ca_file",
    "certificate signature failure": "the certificate in {cert} is not signed by a CA in ca_file",
    "KEY_VALUES_MISMATCH": "the private key in {key} does not match the certificate in {cert}",
    "KEY_TYPE_MISMATCH": "the private key in {key} does not match the certificate in {cert}",
    "cadata does not contain a certificate": "ca_file contains no certificate",
    "PEM lib": "{key} contains no PEM private key",
}
"""What OpenSSL says, and what to do."""
WRONG_PURPOSE: Final = "unsuitable certificate purpose"
CLIENT_ALERTS: Final = {
    "UNKNOWN_CA": (
        "the client does not trust the CA that signed this broker's certificate. Set `ca_file=` or TQ_CA_FILE in the "
        "client to the CA certificate"
    ),
    "CERTIFICATE_EXPIRED": (
        "the client reports that this broker's certificate has expired. Issue a new one, or check the client's clock"
    ),
    "BAD_CERTIFICATE": (
        "the client rejected this broker's certificate. It must list the host name or address that clients connect to"
    ),
    "UNSUPPORTED_CERTIFICATE": (
        "the client rejected this broker's certificate. Issue one that allows server authentication"
    ),
    "UNSUPPORTED_PROTOCOL": "the client does not support TLS 1.3",
    "UNEXPECTED_EOF": (
        "the client closed the connection during the handshake. It may not trust this broker's certificate"
    ),
}
"""What the client says, or does, when it does not come in."""
NO_ISSUER: Final = (2, 20, 21)
"""X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT, ..._LOCALLY, and ..._VERIFY_LEAF_SIGNATURE, for which Python has no names."""
NO_CHECK_TIME: Final = 0x20_0000
"""X509_V_FLAG_NO_CHECK_TIME, for which Python has no name."""
CURVE: Final = "prime256v1"
"""P-256, which every TLS 1.3 has (RFC 8446, 9.1), and OpenSSL computes fast. Else a stranger may choose P-384, at five
times the cost."""
HYBRIDS_SINCE: Final = (3, 5)
"""This OpenSSL has exchanges that withstand quantum computers, and prefers them: they are worth more than the time."""
FLIGHTS_MAX: Final = 4
"""A handshake takes two from each side."""


@attrs.frozen
class CertificateFiles:
    """Of one certificate, with the names of their keys in ``[tls]``."""

    ca: str
    cert: str
    key: str
    cert_setting: str = "cert_file"
    key_setting: str = "key_file"

    @classmethod
    def for_nodes(cls, tls: TlsSection) -> CertificateFiles:
        return cls(tls.ca_file, tls.cert_file, tls.key_file)

    @classmethod
    def for_clients(cls, tls: TlsSection) -> CertificateFiles:
        if not tls.client_cert_file:
            return cls.for_nodes(tls)
        return cls("", tls.client_cert_file, tls.client_key_file, "client_cert_file", "client_key_file")


# ---- nodes ---------------------------------------------------------------------------------------------


def peer_contexts(tls: TlsSection, warn: Warn | None = None) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Of a node, for accepted and for dialed connections.

    Args:
        warn: hears why other nodes may refuse this one; None: it is logged. It is no error: each node has a ca_file and
            a clock of its own, and with a certificate for one direction there can be a majority.

    Raises:
        ConfigError: a file cannot be read, or does not hold what it should.
    """
    files = CertificateFiles.for_nodes(tls)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    for context in (server, client):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        _load_files(context, files)
    try:
        _handshake_in_memory(server, client)
    except ssl.SSLError as error:
        purpose = (
            "the certificate must allow both server and client authentication, because nodes connect to each other. "
            "Issue one for both purposes, or without an Extended Key Usage"
        )
        (warn or _log_warning)(
            f"other nodes may reject this node's certificate: {_describe_error(files, error, purpose)}"
        )
    return server, client


# ---- clients -------------------------------------------------------------------------------------------


class ClientTls:
    """How clients come in.

    Attributes:
        context: for those that come from now on.
    """

    def __init__(self, config: Config, *, allows_plaintext: bool, warn: Warn | None = None) -> None:
        """Raises ConfigError: the files cannot be used. warn: hears why clients may
        refuse this node; None: it is logged."""
        self._config = config
        self._allows_plaintext = allows_plaintext
        self.context = client_context(config, warn)

    def check_transport(self, *, is_secure: bool) -> None:
        """Raises Unsupported: this client has to come over TLS."""
        if not is_secure and not self._allows_plaintext:
            raise Unsupported(
                "this broker accepts only TLS connections. Use an address of the form tqs://HOST:PORT, and set "
                "`ca_file=` or TQ_CA_FILE to the cluster's CA certificate",
                detail={"field": "tls"},
            )


def client_context(
    config: Config, warn: Warn | None = None, *, prefer_fast_curve: bool = ssl.OPENSSL_VERSION_INFO < HYBRIDS_SINCE
) -> ssl.SSLContext:
    """For accepted connections of clients. is_quick: with CURVE, if this machine allows it. Raises ConfigError."""
    tls = config.tls
    files = CertificateFiles.for_clients(tls)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0  # who leaves without having read them would reset the connection
    if prefer_fast_curve:
        context.set_ecdh_curve(CURVE)
    _load_files(context, files)
    dialed = config.connectable_address
    client = _test_client_context(files)
    client.check_hostname = dialed is not None
    try:
        _handshake_in_memory(context, client, None if dialed is None else parse_address("address", dialed)[0])
    except ssl.SSLError as error:
        if prefer_fast_curve and error.reason == "NO_SUITABLE_KEY_SHARE":
            return client_context(config, warn, prefer_fast_curve=False)
        purpose = "the certificate does not allow server authentication. Issue one that does"
        why: str | None = _describe_error(files, error, purpose)
    else:
        why = _check_chain(context, tls) or _check_strict(context, files)
    if why is not None:
        (warn or _log_warning)(f"clients may reject this node's certificate: {why}")
    return context


def describe_handshake_error(error: ssl.SSLError) -> str:
    """Why a client did not come in, for people."""
    return next(
        (text for sign, text in CLIENT_ALERTS.items() if sign in (error.reason or "")), error.reason or str(error)
    )


def _test_client_context(files: CertificateFiles) -> ssl.SSLContext:
    """That knows the signer. Who signs for clients only is known to them alone:
    then the certificate speaks for itself."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if not files.ca:
        context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN
    _trust_ca(context, files.ca or files.cert)
    return context


def _trust_ca(context: ssl.SSLContext, file: str) -> None:
    """Who signs. Raises SSLError, OSError."""
    context.load_verify_locations(cadata=user_files.to_cadata(user_files.read(file)) or " ")


def _check_chain(server: ssl.SSLContext, tls: TlsSection) -> str | None:
    """Who signed the certificate must be known to clients, or stand behind it in its file: no client knows the
    intermediate ones that many CAs have."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.load_default_certs()
    if tls.ca_file:
        _trust_ca(client, tls.ca_file)
    try:
        _handshake_in_memory(server, client)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in NO_ISSUER:
            return (
                f"the issuer of the last certificate in {tls.client_cert_file or tls.cert_file} is neither in that "
                "file nor trusted by this machine. If the issuer is an intermediate CA, use the file with the full "
                "chain (fullchain.pem). Otherwise, append the CA certificate to the file"
            )
    return None


def _check_strict(server: ssl.SSLContext, files: CertificateFiles) -> str | None:
    """What Python 3.13 and later demand of a certificate and its CA (RFC 5280), and earlier ones do not."""
    client = _test_client_context(files)
    client.check_hostname = False
    client.verify_flags |= ssl.VerifyFlags.VERIFY_X509_STRICT
    try:
        _handshake_in_memory(server, client)
    except ssl.SSLCertVerificationError as error:
        return (
            f"it fails the strict checks of Python 3.13 and later ({error.verify_message}, in "
            f"{files.ca or files.cert}). Before you upgrade clients to such a version, create a new CA and new "
            "certificates with `tq certs`"
        )
    return None


def exposed_key_warnings(tls: TlsSection) -> list[str]:
    """Which private key is none, and what to do."""
    found = []
    for name in ("key_file", "client_key_file"):
        if file := getattr(tls, name):
            with suppress(OSError):  # whoever reads it says so
                found.append(describe_exposure(f"tls.{name}", file))
    return [warning for warning in found if warning]


# ---- until when ----------------------------------------------------------------------------------------


def certificate_expiry_s(files: CertificateFiles) -> float | None:
    """When a certificate is good no more, in seconds since 1970; None: it is of no use to a server anyway. Raises
    ConfigError."""
    files = attrs.evolve(files, ca="")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _load_files(server, files)
    client = _test_client_context(files)
    client.check_hostname = False
    client.verify_flags |= ssl.VerifyFlags(NO_CHECK_TIME)
    try:
        shown = _handshake_in_memory(server, client)
    except ssl.SSLError:
        return None
    return _not_after_s(shown)


def ca_expiry_s(ca_file: str) -> float | None:
    """Of the last of those that the file names: it may have older ones beside it. Raises SSLError, OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _trust_ca(context, ca_file)
    return max(map(_not_after_s, context.get_ca_certs()), default=None)


def _not_after_s(certificate: dict[str, Any]) -> float:
    return ssl.cert_time_to_seconds(certificate["notAfter"])


# ---- both ----------------------------------------------------------------------------------------------


def _log_warning(text: str) -> None:
    structlog.get_logger("tq.tls").warning(text)


def _load_files(context: ssl.SSLContext, files: CertificateFiles) -> None:
    def no_phrase() -> NoReturn:  # else OpenSSL asks at the terminal, and waits
        raise ConfigError(
            f'tls.{files.key_setting} = "{files.key}" is protected by a passphrase, which is not supported. Remove the '
            "passphrase, and make the file readable only by its owner"
        )

    for key, path in (("ca_file", files.ca), (files.cert_setting, files.cert), (files.key_setting, files.key)):
        try:
            if path:
                user_files.read(path)
        except OSError as error:
            raise ConfigError(f'cannot read tls.{key} = "{path}": {error.strerror}') from error
    try:
        if files.ca:
            _trust_ca(context, files.ca)
        _load_cert_chain(context, files.cert, files.key, no_phrase)
    except ssl.SSLError as error:
        raise ConfigError(f"cannot use the files in the [tls] section: {_describe_error(files, error)}") from error


def _load_cert_chain(
    context: ssl.SSLContext, cert: str, key: str, password: Callable[[], NoReturn] | None = None
) -> None:
    """Raises SSLError, OSError."""
    with user_files.open_pem_path(cert) as cert, user_files.open_pem_path(key) as key:
        context.load_cert_chain(cert, key, password)


def _has_certificate(file: str) -> bool:
    """In PEM, as a server needs it."""
    return b" CERTIFICATE-----" in user_files.normalize_pem(user_files.read(file))


def _handshake_in_memory(server: ssl.SSLContext, client: ssl.SSLContext, host: str | None = None) -> dict[str, Any]:
    """One with the other. Returns the certificate that the client has seen. Raises SSLError."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        client.wrap_bio(to_client, to_server, server_side=False, server_hostname=host),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    for end in ends * FLIGHTS_MAX:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return dict(ends[0].getpeercert() or {})


def _describe_error(files: CertificateFiles, error: ssl.SSLError, purpose: str = "") -> str:
    message = f"{getattr(error, 'verify_message', '')} {error.reason or ''} {error}"
    why = next(
        (text for sign, text in {**OPENSSL_ERRORS, WRONG_PURPOSE: purpose}.items() if sign in message),
        error.reason or str(error),
    )
    if "Hostname mismatch" in message or "IP address mismatch" in message:
        why = f"{getattr(error, 'verify_message', '')} Issue it for the address that clients connect to"
    if "PEM lib" in message and not _has_certificate(files.cert):  # OpenSSL says the same of both
        why = "{cert} contains no PEM certificate"
    why = why.replace("{cert}", files.cert_setting).replace("{key}", files.key_setting)
    named = {"ca_file": files.ca, files.cert_setting: files.cert, files.key_setting: files.key}
    return f"{why} ({', '.join(f'{key} {path}' for key, path in named.items() if path)})"
