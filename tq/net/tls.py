"""TLS as a client has it: the certificate must be for the host that was dialed, and
signed by somebody who is known here."""

from __future__ import annotations

import socket
import ssl
from contextlib import suppress
from typing import Any, Final

from tq.errors import ConfigError
from tq.protocol.addresses import Address, format_address
from tq.protocol.frames import WEB_SERVER_MESSAGE
from tq.util import user_files

UNTRUSTED_CA: Final = (
    "is not signed by a trusted CA. Specify the cluster's CA certificate with ca_file=, TQ_CA_FILE or --ca-file"
)
MISSING_ISSUER: Final = (
    f"{UNTRUSTED_CA}. If you already did, append the missing intermediate certificate to the broker's certificate file"
)
CERTIFICATE_PROBLEMS: Final = {
    "has expired": "has expired. Issue a new one, or correct this machine's clock",
    "not yet valid": "is not valid yet. Check the clocks of this machine and of the machine that issued it",
    "mismatch": "is for another host. Connect with a name or address that it covers, or issue a certificate for this host",
    "issuer certificate": MISSING_ISSUER,
    "self-signed": UNTRUSTED_CA,
    "signature failure": UNTRUSTED_CA,
    "purpose": "does not allow server authentication. Issue one that does",
}
"""What OpenSSL says of a certificate, and what to do."""
PLAINTEXT_REASONS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "HTTP_REQUEST", "PACKET_LENGTH_TOO_LONG")
"""What it says of an answer that is none."""
HTTP_VERSIONS: Final = (b"1.0", b"1.1")
"""Behind HTTP/"""

PEER_PORT_ALERT: Final = "TLSV13_ALERT_CERTIFICATE_REQUIRED"
"""It comes after the handshake. Brokers ask each other for certificates, and no client."""


class TlsSocket(ssl.SSLSocket):
    """Says as others do that it would have to wait."""

    def recv(self, buflen: int = 1024, flags: int = 0) -> bytes:
        try:
            return super().recv(buflen, flags)
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise BlockingIOError from None
        except ssl.SSLError as error:
            if error.reason != PEER_PORT_ALERT:
                raise
            raise ConnectionError(
                "this port is for connections between brokers. Connect to the broker's node.listen address instead"
            ) from None

    def send(self, data: Any, flags: int = 0) -> int:
        try:
            return super().send(data, flags)
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise BlockingIOError from None


class ClientTls:
    def __init__(self, ca_file: str | None) -> None:
        """ca_file: certificates of signers; None: those that this machine knows. Raises ConfigError."""
        self._ca_file = ca_file
        self._ca_data = None if ca_file is None else _read_ca_file(ca_file)
        self._context = _create_context(ca_file, self._ca_data)

    def wrap(self, sock: socket.socket, address: Address) -> ssl.SSLSocket:
        """Before the handshake."""
        if self._ca_file is not None:
            with suppress(ConfigError):  # somebody is writing it
                self._reload_ca(self._ca_file)
        return self._context.wrap_socket(sock, server_hostname=address[0], do_handshake_on_connect=False)

    def _reload_ca(self, ca_file: str) -> None:
        """Signers are replaced while clients and workers run."""
        signers = _read_ca_file(ca_file)
        if signers != self._ca_data:
            self._context = _create_context(ca_file, signers)
            self._ca_data = signers


def _read_ca_file(ca_file: str) -> bytes:
    try:
        return user_files.read(ca_file)
    except OSError as error:
        raise ConfigError(f"cannot read the CA certificate {ca_file}: {error.strerror}") from error


def _create_context(ca_file: str | None, signers: bytes | None) -> ssl.SSLContext:
    known = None if signers is None else user_files.to_cadata(signers)
    try:
        if known is not None and not known:
            raise ssl.SSLError("the file is empty")  # which would stand for those that this machine knows
        context = ssl.create_default_context(cadata=known)
    except ssl.SSLError as error:
        raise ConfigError(f"the CA file {ca_file} contains no PEM certificate") from error
    context.sslsocket_class = TlsSocket
    return context


def translate_handshake_error(error: ssl.SSLError, address: Address, rest: bytes) -> ConfigError | OSError:
    """Why the handshake failed, for people. rest: what stands behind the five bytes that
    a record begins with. OSError: it may go better next time."""
    if isinstance(error, ssl.SSLCertVerificationError):
        said = error.verify_message
        what = next((text for sign, text in CERTIFICATE_PROBLEMS.items() if sign in said), f"cannot be used: {said}")
        return ConfigError(f"the certificate of {format_address(address)} {what}")
    if rest in HTTP_VERSIONS:
        return ConfigError(f"{format_address(address)}: {WEB_SERVER_MESSAGE}")
    if error.reason in PLAINTEXT_REASONS:
        return ConfigError(
            f"{format_address(address)} does not use TLS. Remove tqs://, tls= and ca_file= (TQ_CA_FILE), or set `clients = "
            "true` in the broker's [tls] section. By default, a broker uses TLS only on addresses that other "
            "machines can reach"
        )
    return OSError(f"the TLS handshake failed ({error.reason or error}). Check that the broker accepts TLS connections")
