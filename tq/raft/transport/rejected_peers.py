"""The nodes that this node currently rejects, and why.

A rejected broker reconnects about once a second, so a rejection that is not repeated belongs to a broker that has
stopped. It must then expire: the status would blame it on the member of the same name, and `tq cluster add` would
replace that member's data directory with one that no longer exists.
"""

from typing import Final

import attrs

from tq import limits
from tq.model.enums import RejectionKind
from tq.raft.transport.peer_connection import Ident
from tq.system import Clock

EXPIRY_MS: Final = 4 * limits.PEER_RECONNECT_MS_MAX
"""Longer than two pauses between connection attempts, including jitter."""
NODES_MAX: Final = 32
"""A broker that has the cluster secret can connect under any name."""


@attrs.define
class RejectedPeer:
    """Consecutive rejections of one data directory. The times are monotonic.

    Attributes:
        is_duplicate: another directory of the same name was accepted and active after the first rejection.
    """

    ident: Ident
    reason: str
    first_ms: int
    last_ms: int
    is_duplicate: bool = False

    @property
    def is_empty(self) -> bool:
        """Whether the peer's data directory is empty.

        A missing cluster ID does not prove that. A directory that was restored from a backup has none yet either, but
        it has a log index (``admitted_index``).
        """
        return self.ident.cluster_id is None and not self.ident.admitted_index

    @property
    def kind(self) -> RejectionKind:
        """The category of the rejection.

        EMPTY means that the peer's data directory has no data. DUPLICATE means that, in addition, the real member with
        the same node id is still running. OTHER covers every peer that has data.
        """
        if not self.is_empty:
            return RejectionKind.OTHER
        return RejectionKind.DUPLICATE if self.is_duplicate else RejectionKind.EMPTY

    @property
    def text(self) -> str:
        """The reason for the rejection, as shown to operators.

        For a peer with an empty data directory, the stored reason advises replacing the member's old directory with it.
        That advice would be harmful if the real member is still running (DUPLICATE), so that case has its own text.
        """
        if self.kind is not RejectionKind.DUPLICATE:
            return self.reason
        name = self.ident.node_id
        return (
            f"a second broker uses the name {name} with an empty data directory. The real {name} was running at the "
            "same time, so keep its data directory. Stop the second broker, or give it another node.id"
        )


class RejectedPeers:
    """The peers whose recent connections this node has rejected, with the reasons."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # The recent rejections by node ID. They expire when the peer stops trying.
        self._by_node: dict[str, RejectedPeer] = {}
        # The reason for each node's latest rejection. It does not expire, and is used only in messages.
        self._last_reasons: dict[str, str] = {}

    def current(self) -> dict[str, RejectedPeer]:
        """Return the rejections that have not expired, by node id."""
        oldest_ms = self._clock.monotonic_ms() - EXPIRY_MS
        self._by_node = {name: rejection for name, rejection in self._by_node.items() if rejection.last_ms > oldest_ms}
        return self._by_node

    def get_last_reason(self, name: str) -> str | None:
        """Return why the node's latest connection was rejected, or None if it was not.

        The reason never expires and may be outdated, so use it only for display and never to decide on a membership
        change.
        """
        return self._last_reasons.get(name)

    def is_new(self, name: str, reason: str) -> bool:
        """Return whether the node was not yet being rejected for this reason."""
        rejection = self.current().get(name)
        return rejection is None or rejection.reason != reason

    def on_rejected(self, ident: Ident, reason: str, rival_seen_ms: int | None) -> None:
        """Record that this node rejected a peer's connection, and detect whether two running nodes share the peer's
        node id.

        Args:
            rival_seen_ms: when data last arrived on an accepted connection that has the same node id but another data
                directory. None if there is no such connection.
        """
        self._last_reasons[ident.node_id] = reason
        # Limit the memory that unknown peers can use, by forgetting the oldest reason.
        if len(self._last_reasons) > NODES_MAX:
            del self._last_reasons[next(iter(self._last_reasons))]
        rejections, now_ms = self.current(), self._clock.monotonic_ms()
        rejection = rejections.get(ident.node_id)
        if rejection is None and len(rejections) >= NODES_MAX:
            return
        # An incarnation identifies one data directory. A different directory starts a new series of rejections.
        if rejection is None or rejection.ident.incarnation != ident.incarnation:
            rejection = rejections[ident.node_id] = RejectedPeer(ident, reason, now_ms, now_ms)
        rejection.ident, rejection.reason, rejection.last_ms = ident, reason, now_ms
        # Both nodes are running only if the other one has sent data since the first rejection. An open connection is
        # not enough, because it stays open for several seconds after a machine loses power.
        rejection.is_duplicate |= rival_seen_ms is not None and rival_seen_ms > rejection.first_ms

    def on_accepted(self, ident: Ident) -> None:
        """Forget that a node was being rejected, now that a connection from it has been accepted."""
        self._last_reasons.pop(ident.node_id, None)
        rejection = self._by_node.get(ident.node_id)
        # An older copy of a data directory is accepted until it sends its rollback tokens. Keep the rejection until
        # those have been checked, unless the peer now has a different incarnation.
        if rejection is not None and (
            ident.rollback_tokens is not None or ident.incarnation != rejection.ident.incarnation
        ):
            del self._by_node[ident.node_id]
