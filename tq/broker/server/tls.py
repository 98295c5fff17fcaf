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

from tq.config import Config, TlsSection, parse_address, why_exposed
from tq.errors import ConfigError, Unsupported
from tq.util import user_files

Warn = Callable[[str], object]

WRONG: Final = {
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
PURPOSE: Final = "unsuitable certificate purpose"
ALERTS: Final = {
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
class Files:
    """Of one certificate, with the names of their keys in ``[tls]``."""

    ca: str
    cert: str
    key: str
    cert_key: str = "cert_file"
    key_key: str = "key_file"

    @classmethod
    def for_nodes(cls, tls: TlsSection) -> Files:
        return cls(tls.ca_file, tls.cert_file, tls.key_file)

    @classmethod
    def for_clients(cls, tls: TlsSection) -> Files:
        if not tls.client_cert_file:
            return cls.for_nodes(tls)
        return cls("", tls.client_cert_file, tls.client_key_file, "client_cert_file", "client_key_file")


# ---- nodes ---------------------------------------------------------------------------------------------


def contexts(tls: TlsSection, warn: Warn | None = None) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Of a node, for accepted and for dialed connections.

    Args:
        warn: hears why other nodes may refuse this one; None: it is logged. It is no error: each node has a ca_file and
            a clock of its own, and with a certificate for one direction there can be a majority.

    Raises:
        ConfigError: a file cannot be read, or does not hold what it should.
    """
    files = Files.for_nodes(tls)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    for context in (server, client):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        _load(context, files)
    try:
        _shake_hands(server, client)
    except ssl.SSLError as error:
        purpose = (
            "the certificate must allow both server and client authentication, because nodes connect to each other. "
            "Issue one for both purposes, or without an Extended Key Usage"
        )
        (warn or _log)(f"other nodes may reject this node's certificate: {_why(files, error, purpose)}")
    return server, client


# ---- clients -------------------------------------------------------------------------------------------


class ClientTls:
    """How clients come in.

    Attributes:
        context: for those that come from now on.
    """

    def __init__(self, config: Config, *, takes_plain: bool, warn: Warn | None = None) -> None:
        """Raises ConfigError: the files cannot be used. warn: hears why clients may
        refuse this node; None: it is logged."""
        self._config = config
        self._takes_plain = takes_plain
        self.context = client_context(config, warn)

    def judge(self, *, is_secure: bool) -> None:
        """Raises Unsupported: this client has to come over TLS."""
        if not is_secure and not self._takes_plain:
            raise Unsupported(
                "this broker accepts only TLS connections. Use an address of the form tqs://HOST:PORT, and set "
                "`ca_file=` or TQ_CA_FILE to the cluster's CA certificate",
                detail={"field": "tls"},
            )


def client_context(
    config: Config, warn: Warn | None = None, *, is_quick: bool = ssl.OPENSSL_VERSION_INFO < HYBRIDS_SINCE
) -> ssl.SSLContext:
    """For accepted connections of clients. is_quick: with CURVE, if this machine allows it. Raises ConfigError."""
    tls = config.tls
    files = Files.for_clients(tls)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0  # who leaves without having read them would reset the connection
    if is_quick:
        context.set_ecdh_curve(CURVE)
    _load(context, files)
    dialed = config.dialed_address
    client = _as_client(files)
    client.check_hostname = dialed is not None
    try:
        _shake_hands(context, client, None if dialed is None else parse_address("address", dialed)[0])
    except ssl.SSLError as error:
        if is_quick and error.reason == "NO_SUITABLE_KEY_SHARE":
            return client_context(config, warn, is_quick=False)
        purpose = "the certificate does not allow server authentication. Issue one that does"
        why: str | None = _why(files, error, purpose)
    else:
        why = _missing_link(context, tls) or _too_old(context, files)
    if why is not None:
        (warn or _log)(f"clients may reject this node's certificate: {why}")
    return context


def why_refused(error: ssl.SSLError) -> str:
    """Why a client did not come in, for people."""
    return next((text for sign, text in ALERTS.items() if sign in (error.reason or "")), error.reason or str(error))


def _as_client(files: Files) -> ssl.SSLContext:
    """That knows the signer. Who signs for clients only is known to them alone:
    then the certificate speaks for itself."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if not files.ca:
        context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN
    _know(context, files.ca or files.cert)
    return context


def _know(context: ssl.SSLContext, file: str) -> None:
    """Who signs. Raises SSLError, OSError."""
    context.load_verify_locations(cadata=user_files.certificates(user_files.read(file)) or " ")


def _missing_link(server: ssl.SSLContext, tls: TlsSection) -> str | None:
    """Who signed the certificate must be known to clients, or stand behind it in its file: no client knows the
    intermediate ones that many CAs have."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.load_default_certs()
    if tls.ca_file:
        _know(client, tls.ca_file)
    try:
        _shake_hands(server, client)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in NO_ISSUER:
            return (
                f"the issuer of the last certificate in {tls.client_cert_file or tls.cert_file} is neither in that "
                "file nor trusted by this machine. If the issuer is an intermediate CA, use the file with the full "
                "chain (fullchain.pem). Otherwise, append the CA certificate to the file"
            )
    return None


def _too_old(server: ssl.SSLContext, files: Files) -> str | None:
    """What Python 3.13 and later demand of a certificate and its CA (RFC 5280), and earlier ones do not."""
    client = _as_client(files)
    client.check_hostname = False
    client.verify_flags |= ssl.VerifyFlags.VERIFY_X509_STRICT
    try:
        _shake_hands(server, client)
    except ssl.SSLCertVerificationError as error:
        return (
            f"it fails the strict checks of Python 3.13 and later ({error.verify_message}, in "
            f"{files.ca or files.cert}). Before you upgrade clients to such a version, create a new CA and new "
            "certificates with `tq certs`"
        )
    return None


def exposed_keys(tls: TlsSection) -> list[str]:
    """Which private key is none, and what to do."""
    found = []
    for name in ("key_file", "client_key_file"):
        if file := getattr(tls, name):
            with suppress(OSError):  # whoever reads it says so
                found.append(why_exposed(f"tls.{name}", file))
    return [warning for warning in found if warning]


# ---- until when ----------------------------------------------------------------------------------------


def ends_s(files: Files) -> float | None:
    """When a certificate is good no more, in seconds since 1970; None: it is of no use to a server anyway. Raises
    ConfigError."""
    files = attrs.evolve(files, ca="")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _load(server, files)
    client = _as_client(files)
    client.check_hostname = False
    client.verify_flags |= ssl.VerifyFlags(NO_CHECK_TIME)
    try:
        shown = _shake_hands(server, client)
    except ssl.SSLError:
        return None
    return _date(shown)


def signer_ends_s(ca_file: str) -> float | None:
    """Of the last of those that the file names: it may have older ones beside it. Raises SSLError, OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _know(context, ca_file)
    return max(map(_date, context.get_ca_certs()), default=None)


def _date(certificate: dict[str, Any]) -> float:
    return ssl.cert_time_to_seconds(certificate["notAfter"])


# ---- both ----------------------------------------------------------------------------------------------


def _log(text: str) -> None:
    structlog.get_logger("tq.tls").warning(text)


def _load(context: ssl.SSLContext, files: Files) -> None:
    def no_phrase() -> NoReturn:  # else OpenSSL asks at the terminal, and waits
        raise ConfigError(
            f'tls.{files.key_key} = "{files.key}" is protected by a passphrase, which is not supported. Remove the '
            "passphrase, and make the file readable only by its owner"
        )

    for key, path in (("ca_file", files.ca), (files.cert_key, files.cert), (files.key_key, files.key)):
        try:
            if path:
                user_files.read(path)
        except OSError as error:
            raise ConfigError(f'cannot read tls.{key} = "{path}": {error.strerror}') from error
    try:
        if files.ca:
            _know(context, files.ca)
        _show(context, files.cert, files.key, no_phrase)
    except ssl.SSLError as error:
        raise ConfigError(f"cannot use the files in the [tls] section: {_why(files, error)}") from error


def _show(context: ssl.SSLContext, cert: str, key: str, password: Callable[[], NoReturn] | None = None) -> None:
    """Raises SSLError, OSError."""
    with user_files.as_pem(cert) as cert, user_files.as_pem(key) as key:
        context.load_cert_chain(cert, key, password)


def _has_certificate(file: str) -> bool:
    """In PEM, as a server needs it."""
    return b" CERTIFICATE-----" in user_files.pem(user_files.read(file))


def _shake_hands(server: ssl.SSLContext, client: ssl.SSLContext, host: str | None = None) -> dict[str, Any]:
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


def _why(files: Files, error: ssl.SSLError, purpose: str = "") -> str:
    message = f"{getattr(error, 'verify_message', '')} {error.reason or ''} {error}"
    why = next(
        (text for sign, text in {**WRONG, PURPOSE: purpose}.items() if sign in message), error.reason or str(error)
    )
    if "Hostname mismatch" in message or "IP address mismatch" in message:
        why = f"{getattr(error, 'verify_message', '')} Issue it for the address that clients connect to"
    if "PEM lib" in message and not _has_certificate(files.cert):  # OpenSSL says the same of both
        why = "{cert} contains no PEM certificate"
    why = why.replace("{cert}", files.cert_key).replace("{key}", files.key_key)
    named = {"ca_file": files.ca, files.cert_key: files.cert, files.key_key: files.key}
    return f"{why} ({', '.join(f'{key} {path}' for key, path in named.items() if path)})"
