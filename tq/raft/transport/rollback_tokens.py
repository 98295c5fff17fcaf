"""The message with a node's rollback tokens (``membership/rollback_detection.py``).

The tokens are a numbered series of random values in the node's data directory. Peers record them, and detect an older
copy of the directory because it lacks the latest ones.

The message follows the node's IDENT frame. It has the form of a response to status request 0, which is never sent.
Nodes of the first release reject unknown messages, but ignore such a response.
"""

from typing import Any, Final

import attrs

from tq.errors import ProtocolError
from tq.model import cbor

TOKEN_BYTES: Final = 8
TOKENS_MAX: Final = 128
MESSAGE_PREFIX: Final = cbor.dumps([1, 0, None])[:3]


@attrs.frozen
class RollbackTokens:
    """The latest of the random tokens that a node has stored in its data directory, newest first (``recent``).

    Tokens are numbered from 1, and ``number`` is the number of the newest.
    """

    number: int
    recent: tuple[bytes, ...]

    def at(self, token_number: int) -> bytes | None:
        """Return the token with the given number, or None if it was discarded or has not been generated yet."""
        position = self.number - token_number
        return self.recent[position] if 0 <= position < len(self.recent) else None

    def encode(self) -> bytes:
        """Encode the tokens as a message for a peer. The wire format calls them "marks"."""
        return cbor.dumps([1, 0, {"number": self.number, "marks": list(self.recent)}])

    @staticmethod
    def decode(message: bytes) -> RollbackTokens:
        """Parse a peer's tokens, ignoring fields from later versions. Raises ProtocolError."""
        try:
            fields: Any = cbor.loads(message)
        except ValueError as error:
            raise ProtocolError(f"a peer sent data directory marks that are not valid CBOR: {error}") from error
        match fields:
            case [1, 0, {"number": int(number), "marks": [_, *_] as recent}] if (
                len(recent) <= TOKENS_MAX
                and len(recent) <= number < 1 << 63
                and all(isinstance(token, bytes) and len(token) == TOKEN_BYTES for token in recent)
            ):
                return RollbackTokens(number, tuple(recent))
        raise ProtocolError(
            "a peer sent malformed data directory marks: expected a sequence number and a list of recent marks"
        )
