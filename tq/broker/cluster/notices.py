"""What a node tells others without being asked: that it waits to be added, where it listens now, and the like.

These messages have the form of an answer to a question about status that nobody asks: older versions pass over them.
"""

from __future__ import annotations

import enum
from typing import Any, Final

from tq.broker.cluster.status_fanout import STATUS_RESPONSE
from tq.errors import ProtocolError
from tq.model import cbor


class Notice(enum.IntEnum):
    """Numbers of questions that nobody gets to."""

    JOIN_REQUEST = 1 << 62  # of a new node, see ``tq/broker/cluster/join.py``
    JOIN_RESPONSE = JOIN_REQUEST + 1  # to one
    ADDRESS = JOIN_REQUEST + 2  # see ``address_change.py``
    REACHABILITY = JOIN_REQUEST + 3  # a new node, or not; see ``tq/broker/leader/join_requests.py``


_PREFIXES: Final = {kind: cbor.dumps([STATUS_RESPONSE, kind.value, None])[:-1] for kind in Notice}


def encode(kind: Notice, fields: dict[str, Any]) -> bytes:
    return cbor.dumps([STATUS_RESPONSE, kind.value, fields])


def is_notice(kind: Notice, message: bytes) -> bool:
    return message.startswith(_PREFIXES[kind])


def decode(message: bytes) -> Any:
    """Its fields. Raises ProtocolError."""
    try:
        _answer, _number, fields = cbor.loads(message)
    except (TypeError, ValueError) as error:
        raise ProtocolError(f"cannot decode a notice from another node: {error}") from error
    return fields
