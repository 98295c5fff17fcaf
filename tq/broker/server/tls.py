"""TLS contexts for connections between nodes and for connections from clients.

Nodes authenticate each other with certificates from the cluster's own CA. Host names are not verified: any holder of
such a certificate is a cluster node, and it proves its identity and the cluster secret inside the connection
(``tq/raft/transport``). A node uses the same certificate for incoming and outgoing connections.

Clients present no certificate. They verify that the broker's certificate matches the host that they connected to.

A bad certificate would otherwise cause errors only on other machines, so each one is first tested here with an
in-memory handshake.
"""

import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NoReturn

import attrs
import structlog

from tq.config import Config, TlsSection, describe_exposure, parse_address
from tq.errors import ConfigError, Unsupported
from tq.model import verify_codes
from tq.util import user_files

Warn = Callable[[str], object]

KEY_MISMATCH_REASONS: Final = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH")
UNPARSABLE_REASONS: Final = (None, "PEM_LIB", "NO_START_LINE")
"""The reasons of an SSLError for a file without the expected content. They depend on the version of OpenSSL."""
CLIENT_ALERTS: Final = {
    "UNKNOWN_CA": (
        "the client does not trust the CA that signed this broker's certificate. Set `ca_file=` or TQ_CA_FILE in the "
        "client to the CA certificate"
    ),
    "CERTIFICATE_EXPIRED": (
        "the client reports that this broker's certificate or its CA has expired. Issue a new one, or check the "
        "client's clock"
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
"""Explanations for the errors that a client causes during a handshake."""
NO_CHECK_TIME: Final = 0x20_0000
"""X509_V_FLAG_NO_CHECK_TIME, which Python does not define."""
CURVE: Final = "prime256v1"
"""P-256, which every TLS 1.3 implementation supports (RFC 8446, section 9.1) and OpenSSL computes quickly.

Without this restriction, an unauthenticated client could choose P-384, which costs five times as much.
"""
HYBRIDS_SINCE: Final = (3, 5)
"""The first OpenSSL version that prefers post-quantum key exchanges.

They are worth their cost, so ``CURVE`` is not forced.
"""
FLIGHTS_MAX: Final = 4
"""The number of steps per side in an in-memory handshake. A normal handshake needs two."""


@attrs.frozen
class CertificateFiles:
    """The paths of a CA, a certificate and its private key, with the names of the settings for the last two."""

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
        """Return the files of the certificate that clients see. By default, it is the one that other nodes see.

        A separate certificate for clients has no CA setting, so its CA path is empty.
        """
        if not tls.client_cert_file:
            return cls.for_nodes(tls)
        return cls("", tls.client_cert_file, tls.client_key_file, "client_cert_file", "client_key_file")


# ---- peer connections ----------------------------------------------------------------------------------


def peer_contexts(tls: TlsSection, warn: Warn | None = None) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return a node's contexts for incoming and for outgoing peer connections.

    Args:
        warn: Receives reasons why other nodes may reject the certificate. By default, they are logged. They are not
            errors, because each node has its own CA file and clock, and a certificate that works in only one direction
            can still allow a quorum.

    Raises:
        ConfigError: A file is unreadable or has the wrong content.
    """
    files = CertificateFiles.for_nodes(tls)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Any certificate from the cluster's CA is accepted. A node proves its identity inside the connection.
    client.check_hostname = False
    for context in (server, client):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        _load_files(context, files)
    try:
        _handshake_in_memory(server, client)
    except ssl.SSLError as error:
        purpose_hint = (
            "the certificate must allow both server and client authentication, because nodes connect to each other. "
            "Issue one for both purposes, or without an Extended Key Usage"
        )
        (warn or _log_warning)(
            f"other nodes may reject this node's certificate: {_describe_error(files, error, purpose_hint)}"
        )
    return server, client


# ---- clients -------------------------------------------------------------------------------------------


class ClientTls:
    """The TLS settings for client connections.

    Attributes:
        context: The context for new connections. It is replaced when the certificate is reloaded.
    """

    def __init__(self, config: Config, *, allows_plaintext: bool, warn: Warn | None = None) -> None:
        """Load the certificate. Raise ConfigError if its files are unusable.

        ``warn`` receives reasons why clients may reject the certificate. By default, they are logged.
        """
        self._config = config
        self._allows_plaintext = allows_plaintext
        self.context = client_context(config, warn)

    def check_transport(self, *, is_secure: bool) -> None:
        """Raise Unsupported if a client has connected in plaintext although TLS is required."""
        if not is_secure and not self._allows_plaintext:
            raise Unsupported(
                "this broker accepts only TLS connections. Use an address of the form tqs://HOST:PORT, and set "
                "`ca_file=` or TQ_CA_FILE to the cluster's CA certificate",
                detail={"field": "tls"},
            )


def client_context(
    config: Config, warn: Warn | None = None, *, prefer_fast_curve: bool = ssl.OPENSSL_VERSION_INFO < HYBRIDS_SINCE
) -> ssl.SSLContext:
    """Return the TLS context for client connections. Raise ConfigError if its files are unusable.

    ``warn`` receives any reason why clients may reject the certificate. With ``prefer_fast_curve``, the key exchange is
    restricted to ``CURVE`` if this machine supports it. An unauthenticated client could otherwise choose a much more
    expensive curve.
    """
    tls = config.tls
    files = CertificateFiles.for_clients(tls)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0  # A client that closes with unread tickets would reset the connection.
    if prefer_fast_curve:
        context.set_ecdh_curve(CURVE)
    _load_files(context, files)
    # Test the certificate against the address at which clients reach this node, if that is known.
    advertised = config.connectable_address
    client = _test_client_context(files)
    client.check_hostname = advertised is not None
    try:
        _handshake_in_memory(context, client, None if advertised is None else parse_address("address", advertised)[0])
    except ssl.SSLError as error:
        if prefer_fast_curve and error.reason == "NO_SUITABLE_KEY_SHARE":
            return client_context(config, warn, prefer_fast_curve=False)
        purpose_hint = "the certificate does not allow server authentication. Issue one that does"
        problem: str | None = _describe_error(files, error, purpose_hint)
    else:
        problem = _check_chain(context, tls) or _check_strict(context, files)
    if problem is not None:
        (warn or _log_warning)(f"clients may reject this node's certificate: {problem}")
    return context


def describe_handshake_error(error: ssl.SSLError) -> str:
    """Return a human-readable reason for a client's failed handshake."""
    return next(
        (text for marker, text in CLIENT_ALERTS.items() if marker in (error.reason or "")), error.reason or str(error)
    )


def _test_client_context(files: CertificateFiles) -> ssl.SSLContext:
    """Return a client-side TLS context for testing this node's certificate in an in-memory handshake.

    The context trusts the configured CA. A separate certificate for clients has no configured CA, so the context then
    trusts that certificate directly.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if not files.ca:
        context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN
    _trust_ca(context, files.ca or files.cert)
    return context


def _trust_ca(context: ssl.SSLContext, file: str) -> None:
    """Trust the certificates in ``file``. Raise SSLError or OSError if they cannot be loaded."""
    # For an empty file, pass a space. That raises SSLError, whereas empty data would raise ValueError.
    context.load_verify_locations(cadata=user_files.to_cadata(user_files.read(file)) or " ")


def _check_chain(server: ssl.SSLContext, tls: TlsSection) -> str | None:
    """Return a warning if clients may be unable to build the certificate's chain, or None.

    The issuer must be trusted by clients or be included in the file. Clients do not have the intermediate certificates
    that many CAs use.
    """
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.load_default_certs()
    if tls.ca_file:
        _trust_ca(client, tls.ca_file)
    try:
        _handshake_in_memory(server, client)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in verify_codes.NO_ISSUER:
            return (
                f"the issuer of the last certificate in {tls.client_cert_file or tls.cert_file} is neither in that "
                "file nor trusted by this machine. If the issuer is an intermediate CA, use the file with the full "
                "chain (fullchain.pem). Otherwise, append the CA certificate to the file"
            )
    return None


def _check_strict(server: ssl.SSLContext, files: CertificateFiles) -> str | None:
    """Return a warning if the certificate or its CA fails the RFC 5280 checks of Python's clients, or None."""
    client = _test_client_context(files)
    client.check_hostname = False
    client.verify_flags |= ssl.VerifyFlags.VERIFY_X509_STRICT
    try:
        _handshake_in_memory(server, client)
    except ssl.SSLCertVerificationError as error:
        return (
            f"it fails the strict X.509 checks of tq's clients and workers ({error.verify_message}, in "
            f"{files.ca or files.cert}). Create a new CA and new certificates with `tq certs`"
        )
    return None


def exposed_key_warnings(tls: TlsSection) -> list[str]:
    """Return a warning for each private key file that other users can read."""
    warnings = []
    for name in ("key_file", "client_key_file"):
        if file := getattr(tls, name):
            with suppress(OSError):  # Loading the file reports the error.
                warnings.append(describe_exposure(f"tls.{name}", file))
    return [warning for warning in warnings if warning]


# ---- expiry times --------------------------------------------------------------------------------------


def certificate_expiry_s(files: CertificateFiles) -> float | None:
    """Return when a certificate expires, as a Unix time, or None if a server cannot use it at all.

    Raises:
        ConfigError: The files are unusable.
    """
    # Without a CA, the test client trusts the certificate directly, so its issuer does not matter.
    files = attrs.evolve(files, ca="")
    # The ssl module has no public certificate parser, so get the certificate from a handshake that ignores expiry.
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _load_files(server, files)
    client = _test_client_context(files)
    client.check_hostname = False
    client.verify_flags |= ssl.VerifyFlags(NO_CHECK_TIME)
    try:
        certificate = _handshake_in_memory(server, client)
    except ssl.SSLError:
        return None
    return _not_after_s(certificate)


def ca_expiry_s(ca_file: str) -> float | None:
    """Return the latest expiry time in a CA file, which may also contain older CAs. Raises SSLError or OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _trust_ca(context, ca_file)
    return max(map(_not_after_s, context.get_ca_certs()), default=None)


def _not_after_s(certificate: dict[str, Any]) -> float:
    return ssl.cert_time_to_seconds(certificate["notAfter"])


# ---- shared helpers ------------------------------------------------------------------------------------


def _log_warning(text: str) -> None:
    structlog.get_logger("tq.tls").warning(text)


def _load_files(context: ssl.SSLContext, files: CertificateFiles) -> None:
    """Load the CA, certificate and private key into a context. Raise ConfigError if any is unusable."""

    def reject_passphrase() -> NoReturn:  # Without this, OpenSSL would prompt on the terminal.
        raise ConfigError(
            f'tls.{files.key_setting} = "{files.key}" is protected by a passphrase, which is not supported. Remove the '
            "passphrase, and make the file readable only by its owner"
        )

    # Read each file once, only so that the error for an unreadable one can name its setting.
    for key, path in (("ca_file", files.ca), (files.cert_setting, files.cert), (files.key_setting, files.key)):
        try:
            if path:
                user_files.read(path)
        except OSError as error:
            raise ConfigError(f'cannot read tls.{key} = "{path}": {error.strerror}') from error
    try:
        if files.ca:
            _trust_ca(context, files.ca)
    except ssl.SSLError as error:
        raise _unusable_files_error(files, error, "ca_file contains no certificate") from error
    try:
        _load_cert_chain(context, files.cert, files.key, reject_passphrase)
    except ssl.SSLError as error:
        # OpenSSL reports the same error for a bad key and a bad certificate.
        missing = (
            f"{files.key_setting} contains no PEM private key"
            if _has_certificate(files.cert)
            else f"{files.cert_setting} contains no PEM certificate"
        )
        raise _unusable_files_error(files, error, missing) from error


def _unusable_files_error(files: CertificateFiles, error: ssl.SSLError, if_unparsable: str) -> ConfigError:
    explanation = if_unparsable if error.reason in UNPARSABLE_REASONS else _explain_error(files, error, "")
    return ConfigError(f"cannot use the files in the [tls] section: {explanation} ({_list_files(files)})")


def _load_cert_chain(
    context: ssl.SSLContext, cert: str, key: str, password: Callable[[], NoReturn] | None = None
) -> None:
    """Load a certificate and its private key. Raise SSLError or OSError if they are unusable.

    OpenSSL calls ``password`` if the key is encrypted. It must raise, so that OpenSSL does not prompt on the terminal.
    """
    with user_files.open_pem_path(cert) as cert, user_files.open_pem_path(key) as key:
        context.load_cert_chain(cert, key, password)


def _has_certificate(file: str) -> bool:
    """Return whether the file contains a certificate that can be converted to PEM, which a server needs."""
    return b" CERTIFICATE-----" in user_files.normalize_pem(user_files.read(file))


def _handshake_in_memory(server: ssl.SSLContext, client: ssl.SSLContext, host: str | None = None) -> dict[str, Any]:
    """Run a handshake between two contexts, and return the server's certificate. Raise SSLError if it fails."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        client.wrap_bio(to_client, to_server, server_side=False, server_hostname=host),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    # The client and the server take turns. `SSLWantReadError` only means that one is waiting for the other.
    for end in ends * FLIGHTS_MAX:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return dict(ends[0].getpeercert() or {})


def _describe_error(files: CertificateFiles, error: ssl.SSLError, purpose_hint: str) -> str:
    """Explain an OpenSSL error and list the files involved. ``purpose_hint`` explains a wrong Extended Key Usage."""
    return f"{_explain_error(files, error, purpose_hint)} ({_list_files(files)})"


def _explain_error(files: CertificateFiles, error: ssl.SSLError, purpose_hint: str) -> str:
    if error.reason in KEY_MISMATCH_REASONS:
        return f"the private key in {files.key_setting} does not match the certificate in {files.cert_setting}"
    if not isinstance(error, ssl.SSLCertVerificationError):
        return error.reason or str(error)
    explanations = {
        verify_codes.EXPIRED: "the certificate or its CA has expired. Issue a new one",
        verify_codes.NOT_YET_VALID: "the certificate is not valid yet. Check its dates and this machine's clock",
        verify_codes.WRONG_PURPOSE: purpose_hint,
        **dict.fromkeys(
            verify_codes.WRONG_HOST, f"{error.verify_message} Issue it for the address that clients connect to"
        ),
        **dict.fromkeys(
            verify_codes.NO_ISSUER + verify_codes.UNTRUSTED,
            f"the certificate in {files.cert_setting} is not signed by a CA in ca_file",
        ),
    }
    return explanations.get(error.verify_code, error.verify_message)


def _list_files(files: CertificateFiles) -> str:
    paths = {"ca_file": files.ca, files.cert_setting: files.cert, files.key_setting: files.key}
    return ", ".join(f"{key} {path}" for key, path in paths.items() if path)
