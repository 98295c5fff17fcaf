"""TLS as a client has it: the certificate must be for the host that was dialed, and
signed by somebody who is known here."""

from __future__ import annotations

import socket
import ssl
from contextlib import suppress
from typing import Any, Final

from tq.errors import ConfigError
from tq.protocol.addresses import Address, show
from tq.protocol.frames import WEB_TOLD
from tq.util import user_files

UNKNOWN: Final = (
    "is not signed by a trusted CA. Specify the cluster's CA certificate with ca_file=, TQ_CA_FILE or --ca-file"
)
NO_LINK: Final = (
    f"{UNKNOWN}. If you already did, append the missing intermediate certificate to the broker's certificate file"
)
WRONG: Final = {
    "has expired": "has expired. Issue a new one, or correct this machine's clock",
    "not yet valid": "is not valid yet. Check the clocks of this machine and of the machine that issued it",
    "mismatch": "is for another host. Connect with a name or address that it covers, or issue a certificate for this host",
    "issuer certificate": NO_LINK,
    "self-signed": UNKNOWN,
    "signature failure": UNKNOWN,
    "purpose": "does not allow server authentication. Issue one that does",
}
"""What OpenSSL says of a certificate, and what to do."""
PLAIN: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "HTTP_REQUEST", "PACKET_LENGTH_TOO_LONG")
"""What it says of an answer that is none."""
WEB_REST: Final = (b"1.0", b"1.1")
"""Behind HTTP/"""

NODES_ONLY: Final = "TLSV13_ALERT_CERTIFICATE_REQUIRED"
"""It comes after the handshake. Brokers ask each other for certificates, and no client."""


class TlsSocket(ssl.SSLSocket):
    """Says as others do that it would have to wait."""

    def recv(self, buflen: int = 1024, flags: int = 0) -> bytes:
        try:
            return super().recv(buflen, flags)
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise BlockingIOError from None
        except ssl.SSLError as error:
            if error.reason != NODES_ONLY:
                raise
            raise ConnectionError(
                "this port is for connections between brokers. Connect to the broker's node.listen address instead"
            ) from None

    def send(self, data: Any, flags: int = 0) -> int:
        try:
            return super().send(data, flags)
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise BlockingIOError from None


class Tls:
    def __init__(self, ca_file: str | None) -> None:
        """ca_file: certificates of signers; None: those that this machine knows. Raises ConfigError."""
        self._ca_file = ca_file
        self._signers = None if ca_file is None else _read(ca_file)
        self._context = _context(ca_file, self._signers)

    def wrap(self, sock: socket.socket, address: Address) -> ssl.SSLSocket:
        """Before the handshake."""
        if self._ca_file is not None:
            with suppress(ConfigError):  # somebody is writing it
                self._look_again(self._ca_file)
        return self._context.wrap_socket(sock, server_hostname=address[0], do_handshake_on_connect=False)

    def _look_again(self, ca_file: str) -> None:
        """Signers are replaced while clients and workers run."""
        signers = _read(ca_file)
        if signers != self._signers:
            self._context = _context(ca_file, signers)
            self._signers = signers


def _read(ca_file: str) -> bytes:
    try:
        return user_files.read(ca_file)
    except OSError as error:
        raise ConfigError(f"cannot read the CA certificate {ca_file}: {error.strerror}") from error


def _context(ca_file: str | None, signers: bytes | None) -> ssl.SSLContext:
    known = None if signers is None else user_files.certificates(signers)
    try:
        if known is not None and not known:
            raise ssl.SSLError("the file is empty")  # which would stand for those that this machine knows
        context = ssl.create_default_context(cadata=known)
    except ssl.SSLError as error:
        raise ConfigError(f"the CA file {ca_file} contains no PEM certificate") from error
    context.sslsocket_class = TlsSocket
    return context


def told(error: ssl.SSLError, address: Address, rest: bytes) -> ConfigError | OSError:
    """Why the handshake failed, for people. rest: what stands behind the five bytes that
    a record begins with. OSError: it may go better next time."""
    if isinstance(error, ssl.SSLCertVerificationError):
        said = error.verify_message
        what = next((text for sign, text in WRONG.items() if sign in said), f"cannot be used: {said}")
        return ConfigError(f"the certificate of {show(address)} {what}")
    if rest in WEB_REST:
        return ConfigError(f"{show(address)}: {WEB_TOLD}")
    if error.reason in PLAIN:
        return ConfigError(
            f"{show(address)} does not use TLS. Remove tqs://, tls= and ca_file= (TQ_CA_FILE), or set `clients = "
            "true` in the broker's [tls] section. By default, a broker uses TLS only on addresses that other "
            "machines can reach"
        )
    return OSError(f"the TLS handshake failed ({error.reason or error}). Check that the broker accepts TLS connections")
