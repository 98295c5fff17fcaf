"""Notices: unsolicited messages between nodes, such as join requests and address announcements.

A notice is encoded as a response to a status query that was never sent, so older versions ignore it.
"""

import enum
from typing import Any, Final

from tq.broker.cluster.status_fanout import STATUS_RESPONSE
from tq.broker.core.context import NodeContext
from tq.errors import ProtocolError
from tq.model import cbor
from tq.raft.transport.frames import CHANNEL_STATUS


class Notice(enum.IntEnum):
    """The kinds of notices. Each value is a query ID that is too large for any real query to reach."""

    JOIN_REQUEST = 1 << 62  # From a new node (``join.py``).
    JOIN_RESPONSE = JOIN_REQUEST + 1  # To a new node.
    ADDRESS = JOIN_REQUEST + 2  # See ``address_change.py``.
    REACHABILITY = JOIN_REQUEST + 3  # Whether a member can reach a new node (``leader/join_requests.py``).
    OUTCOMES = JOIN_REQUEST + 4  # See ``replica_comparison.py``.
    READERS = JOIN_REQUEST + 5  # See ``ReaderNotices``.
    CORRUPTION = JOIN_REQUEST + 6  # See ``corruption_reports.py``.


_PREFIXES: Final = {kind: cbor.dumps([STATUS_RESPONSE, kind.value, None])[:-1] for kind in Notice}


def encode(kind: Notice, fields: dict[str, Any]) -> bytes:
    """Encode a notice as a status response whose query ID is the notice's kind, so that older versions ignore it."""
    return cbor.dumps([STATUS_RESPONSE, kind.value, fields])


def is_notice(kind: Notice, message: bytes) -> bool:
    return message.startswith(_PREFIXES[kind])


def decode(message: bytes) -> Any:
    """Return a notice's fields. Raise ProtocolError if it is malformed."""
    try:
        _kind, _query_id, fields = cbor.loads(message)
    except (TypeError, ValueError) as error:
        raise ProtocolError(f"cannot decode a notice from another node: {error}") from error
    return fields


# ---- Readers ----
#
# Tells the leader that clients are reading from this follower, so that it does not batch the follower's updates.
#
# The leader cannot see those clients, because a follower serves reads, waits and subscriptions itself. The notices
# affect only latency.


INTERVAL_MS: Final = 1_000


class ReaderNotices:
    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._next_ms = 0

    def send_if_due(self) -> None:
        context = self._context
        leader = context.node.leader_id
        if leader is not None and leader != context.id and (now_ms := context.clock.monotonic_ms()) >= self._next_ms:
            self._next_ms = now_ms + INTERVAL_MS
            context.send(leader, CHANNEL_STATUS, encode(Notice.READERS, {}))
