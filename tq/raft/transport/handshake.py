"""Two nodes prove to each other that they know the secret of the cluster, before either reads a word of the other.

Theory. Three messages of fixed layout, so nothing is parsed that a stranger sent:

    dialer    magic, version, nonce                    38 bytes
    acceptor  magic, version, nonce, proof             70 bytes
    dialer    proof                                    32 bytes

A proof is HMAC-SHA256 with the secret over the side's name and both nonces. The nonces are new for each connection, so
a recorded handshake proves nothing; the side's name keeps a proof from being sent back to who made it. The acceptor
proves first: a dialer that reached a stranger gives nothing away.

What is shown: the peer knew the secret when the connection began. What is not: that nobody between the two changes the
bytes that follow. Between machines that is the work of TLS, below this.

Rejected: the node's id in the first message (a parser in front of the proof); a password hash (the secret is a file of
random bytes, not something a person chose).
"""

from __future__ import annotations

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
"""How an alert and a handshake begin."""
NONCE_BYTES: Final = 32
PROOF_BYTES: Final = 32
SECRET_BYTES_MIN: Final = 16

_HELLO: Final = struct.Struct(f">4sH{NONCE_BYTES}s")
_LABEL: Final = b"tq peer handshake 1 "


_SECRET_LINE: Final = re.compile(rb"[!-~]{16,}")


def split_secrets(secret: bytes) -> tuple[bytes, ...]:
    """What the file of the secret holds: one, or while it is changed two lines of text.
    The first is shown, both are accepted."""
    lines = tuple(secret.split(b"\n"))
    return lines if len(lines) == 2 and all(map(_SECRET_LINE.fullmatch, lines)) else (secret,)


class Side(enum.Enum):
    INITIATOR = b"dialer"
    ACCEPTOR = b"acceptor"


class Handshake:
    """One side of it. Feed what arrives to ``receive``, send what ``data_to_send`` gives, until ``is_done``.

    ``rest`` is what came behind the peer's last byte.
    """

    def __init__(self, side: Side, secret: bytes, random: Random) -> None:
        assert len(secret) >= SECRET_BYTES_MIN, "the caller must validate the secret's length"
        self.is_done = False
        self.trailing_data = b""
        self._side = side
        self._secrets = split_secrets(secret)
        self._primary_secret = self._secrets[0]
        self._nonce = random.bytes(NONCE_BYTES)
        self._peer_nonce: bytes | None = None
        self._input = b""
        self._output = _HELLO.pack(MAGIC, VERSION, self._nonce) if side is Side.INITIATOR else b""

    @property
    def has_peer_hello(self) -> bool:
        """The peer has begun, with what a node would say."""
        return self._peer_nonce is not None

    def data_to_send(self) -> bytes:
        out, self._output = self._output, b""
        return out

    def receive(self, data: bytes) -> None:
        """Raises ProtocolError: the peer is a stranger, speaks another version, or has another secret."""
        assert not self.is_done
        self._input += data
        if self._peer_nonce is None and len(self._input) >= _HELLO.size:
            self._read_hello()
        if self._peer_nonce is not None and len(self._input) >= PROOF_BYTES:
            self._verify_proof()
        elif self._input[: len(MAGIC)] != MAGIC[: len(self._input)] and self._peer_nonce is None:
            raise self._build_protocol_error()

    # ---- inside -----------------------------------------------------------------------------------

    def _read_hello(self) -> None:
        magic, version, nonce = _HELLO.unpack_from(self._input)
        if magic != MAGIC:
            raise self._build_protocol_error()
        if version != VERSION:
            raise ProtocolError(f"the peer uses handshake version {version}, but this node uses version {VERSION}")
        if nonce == self._nonce:
            raise ProtocolError("the peer echoed this node's handshake nonce")
        self._input = self._input[_HELLO.size :]
        self._peer_nonce = nonce
        if self._side is Side.ACCEPTOR:
            self._output = _HELLO.pack(MAGIC, VERSION, self._nonce) + self._compute_proof(
                Side.ACCEPTOR, self._primary_secret
            )

    def _build_protocol_error(self) -> ProtocolError:
        if self._input[:2] in TLS_PREFIXES:
            return ProtocolError("the peer uses TLS, but this node does not. Configure the [tls] section on both nodes")
        return ProtocolError(
            "the peer is not a tq node. This port accepts only connections between the nodes of a cluster"
        )

    def _verify_proof(self) -> None:
        other = Side.ACCEPTOR if self._side is Side.INITIATOR else Side.INITIATOR
        proof = self._input[:PROOF_BYTES]
        known = [secret for secret in self._secrets if hmac.compare_digest(proof, self._compute_proof(other, secret))]
        if not known:
            raise ProtocolError(
                "the peer has a different cluster secret. The contents of cluster.secret_file must be the same on "
                "all nodes"
            )
        self.trailing_data = self._input[PROOF_BYTES:]
        self._input = b""
        self.is_done = True
        if self._side is Side.INITIATOR:
            self._output = self._compute_proof(Side.INITIATOR, known[0])  # which the acceptor knows

    def _compute_proof(self, side: Side, secret: bytes) -> bytes:
        assert self._peer_nonce is not None
        ours_first = self._side is Side.INITIATOR
        dialer, acceptor = (self._nonce, self._peer_nonce) if ours_first else (self._peer_nonce, self._nonce)
        return hmac.digest(secret, _LABEL + side.value + dialer + acceptor, hashlib.sha256)
