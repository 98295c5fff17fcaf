"""The handshake in which two nodes prove that they have the cluster secret, before either parses any other input.

Its three messages have a fixed layout, so no input from an unauthenticated peer reaches a parser:

    initiator  magic, version, nonce          38 bytes
    acceptor   magic, version, nonce, proof   70 bytes
    initiator  proof                          32 bytes

A proof is the HMAC-SHA256 of the side's name and both nonces, keyed with the secret. Fresh nonces prevent replay, and
the side's name prevents reflecting a proof to its sender. The acceptor proves first, so an initiator that reaches the
wrong server reveals nothing.

The handshake shows that the peer had the secret when the connection started. It does not protect the bytes that follow.
Between machines, TLS does that.

Rejected alternatives:

- Sending the node id in the first message, which would need a parser before authentication.
- A password hash, which is unnecessary because the secret is random and not chosen by a person.
"""

import enum
import hashlib
import hmac
import re
import struct
from typing import Final

from tq.errors import ProtocolError
from tq.system import Random

MAGIC: Final = b"tq/p"
VERSION: Final = 1
TLS_PREFIXES: Final = (b"\x15\x03", b"\x16\x03")
"""The first bytes of a TLS alert and of a TLS handshake."""
NONCE_BYTES: Final = 32
PROOF_BYTES: Final = 32
SECRET_BYTES_MIN: Final = 16

_HELLO: Final = struct.Struct(f">4sH{NONCE_BYTES}s")
_LABEL: Final = b"tq peer handshake 1 "


_SECRET_LINE: Final = re.compile(rb"[!-~]{16,}")


def split_secrets(secret: bytes) -> tuple[bytes, ...]:
    """Return the secrets in the secret file: normally one, or two lines of text during a rotation.

    A node presents the first secret and accepts both.
    """
    lines = tuple(secret.split(b"\n"))
    # A single binary secret may contain a newline, so split only if both lines are long enough and printable.
    return lines if len(lines) == 2 and all(map(_SECRET_LINE.fullmatch, lines)) else (secret,)


class Side(enum.Enum):
    """A node's role in a connection. The values are part of the proof and must not change."""

    INITIATOR = b"dialer"
    ACCEPTOR = b"acceptor"


class Handshake:
    """One side of the handshake. Pass incoming bytes to ``receive`` and send ``data_to_send`` until ``is_done`` is
    true.

    ``trailing_data`` then holds any bytes that followed the peer's last handshake message.
    """

    def __init__(self, side: Side, secret: bytes, random: Random) -> None:
        if len(secret) < SECRET_BYTES_MIN:
            raise AssertionError("the caller must validate the secret's length")
        self.is_done = False
        self.trailing_data = b""
        self._side = side
        # There are two secrets during a rotation. Both are accepted, and the first is presented.
        self._secrets = split_secrets(secret)
        self._primary_secret = self._secrets[0]
        self._nonce = random.bytes(NONCE_BYTES)
        self._peer_nonce: bytes | None = None
        self._input = b""
        self._output = _HELLO.pack(MAGIC, VERSION, self._nonce) if side is Side.INITIATOR else b""

    @property
    def has_peer_hello(self) -> bool:
        """Whether the peer has sent a valid first message. It may not be authenticated yet."""
        return self._peer_nonce is not None

    def data_to_send(self) -> bytes:
        out, self._output = self._output, b""
        return out

    def receive(self, data: bytes) -> None:
        """Process incoming bytes.

        Raises ProtocolError if the peer is not a tq node, or has another version or secret.
        """
        assert not self.is_done
        self._input += data
        if self._peer_nonce is None and len(self._input) >= _HELLO.size:
            self._read_hello()
        if self._peer_nonce is not None and len(self._input) >= PROOF_BYTES:
            self._verify_proof()
        # Reject another protocol as soon as the first bytes differ, without waiting for a complete first message.
        elif self._input[: len(MAGIC)] != MAGIC[: len(self._input)] and self._peer_nonce is None:
            raise self._build_protocol_error()

    # ---- internals --------------------------------------------------------------------------------

    def _read_hello(self) -> None:
        """Validate the peer's first message, and store its nonce. Raises ProtocolError.

        The accepting side then queues its own first message, together with its proof that it has the cluster secret.
        """
        magic, version, nonce = _HELLO.unpack_from(self._input)
        if magic != MAGIC:
            raise self._build_protocol_error()
        if version != VERSION:
            raise ProtocolError(f"the peer uses handshake version {version}, but this node uses version {VERSION}")
        # A real peer has its own random nonce. An equal one means that this node's message was reflected back.
        if nonce == self._nonce:
            raise ProtocolError("the peer echoed this node's handshake nonce")
        self._input = self._input[_HELLO.size :]
        self._peer_nonce = nonce
        if self._side is Side.ACCEPTOR:
            self._output = _HELLO.pack(MAGIC, VERSION, self._nonce) + self._compute_proof(
                Side.ACCEPTOR, self._primary_secret
            )

    def _build_protocol_error(self) -> ProtocolError:
        """Return the error for a peer whose first bytes are not tq's handshake, with a hint if they look like TLS."""
        if self._input[:2] in TLS_PREFIXES:
            return ProtocolError("the peer uses TLS, but this node does not. Configure the [tls] section on both nodes")
        return ProtocolError(
            "the peer is not a tq node. This port accepts only connections between the nodes of a cluster"
        )

    def _verify_proof(self) -> None:
        """Check the peer's HMAC proof that it has the cluster secret, and finish the handshake. Raises ProtocolError.

        Two secrets are accepted during a rotation. The connecting side then queues its own proof.
        """
        peer_side = Side.ACCEPTOR if self._side is Side.INITIATOR else Side.INITIATOR
        proof = self._input[:PROOF_BYTES]
        matching_secrets = [
            secret for secret in self._secrets if hmac.compare_digest(proof, self._compute_proof(peer_side, secret))
        ]
        if not matching_secrets:
            raise ProtocolError(
                "the peer has a different cluster secret. The contents of cluster.secret_file must be the same on "
                "all nodes"
            )
        self.trailing_data = self._input[PROOF_BYTES:]
        self._input = b""
        self.is_done = True
        if self._side is Side.INITIATOR:
            self._output = self._compute_proof(Side.INITIATOR, matching_secrets[0])  # use the same secret as the peer

    def _compute_proof(self, side: Side, secret: bytes) -> bytes:
        """Return the HMAC of both nonces by which ``side`` proves that it has ``secret``."""
        assert self._peer_nonce is not None
        is_initiator = self._side is Side.INITIATOR
        initiator_nonce, acceptor_nonce = (
            (self._nonce, self._peer_nonce) if is_initiator else (self._peer_nonce, self._nonce)
        )
        return hmac.digest(secret, _LABEL + side.value + initiator_nonce + acceptor_nonce, hashlib.sha256)
