"""What a node says of its data directory behind IDENT; ``tq/raft/membership/rollback_detection.py`` has what for.

It has the form of an answer to a question about status that nobody asks, number 0: nodes of the first release, which
know no marks and refuse what is new to them, pass over it.
"""

from __future__ import annotations

from typing import Any, Final

import attrs

from tq.errors import ProtocolError
from tq.model import cbor

TOKEN_BYTES: Final = 8
TOKENS_MAX: Final = 128
MESSAGE_PREFIX: Final = cbor.dumps([1, 0, None])[:3]


@attrs.frozen
class RollbackTokens:
    """``drawn``: the newest first; ``number`` is that of the first one, counted from 1."""

    number: int
    recent: tuple[bytes, ...]

    def at(self, number: int) -> bytes | None:
        """None: it is not known any more, or not drawn yet."""
        place = self.number - number
        return self.recent[place] if 0 <= place < len(self.recent) else None

    def encode(self) -> bytes:
        return cbor.dumps([1, 0, {"number": self.number, "marks": list(self.recent)}])

    @staticmethod
    def decode(message: bytes) -> RollbackTokens:
        """What else later versions say there is left out. Raises ProtocolError."""
        try:
            fields: Any = cbor.loads(message)
        except ValueError as error:
            raise ProtocolError(f"a peer sent data directory marks that are not valid CBOR: {error}") from error
        match fields:
            case [1, 0, {"number": int(number), "marks": [_, *_] as drawn}] if (
                len(drawn) <= TOKENS_MAX
                and len(drawn) <= number < 1 << 63
                and all(isinstance(mark, bytes) and len(mark) == TOKEN_BYTES for mark in drawn)
            ):
                return RollbackTokens(number, tuple(drawn))
        raise ProtocolError(
            "a peer sent malformed data directory marks: expected a sequence number and a list of recent marks"
        )
