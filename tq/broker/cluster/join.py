"""A new node comes to a cluster that works: what it says to the nodes that it finds, and what it is told.

Theory. A node with an empty data directory is let in by the members that it dials, as a guest (``Identity.judge``): it
may say that it waits, and nothing else. That reaches whoever leads, who keeps a bounded number of them
(``broker/leader/join_requests.py``), dials the address that the node names, and tells it which cluster that is. The
node notes it, and from then on founds no other. When it is added (``broker/leader/node_replacement.py``), it is told
which entry of the log admits it, and begins to follow.

A node says it again each second, to all that it reaches, so nothing hangs on one leader or one message.

A founder that lost its disk may list only other founders that lost theirs. Once the cluster has admitted its new
directory, the members connect to it and send their addresses. The node then connects to those members too, so that its
request reaches the leader.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Self

import attrs

from tq import limits
from tq.broker.cluster import notices
from tq.broker.cluster.address_change import parse_address_notice
from tq.broker.cluster.notices import Notice
from tq.config import Config, PeerEntry
from tq.errors import ProtocolError
from tq.raft.log import voter_lists
from tq.raft.log.voter_lists import MembershipList
from tq.raft.membership.bootstrap import Identity
from tq.raft.transport.frames import CHANNEL_STATUS
from tq.raft.transport.peer_table import PeerTable
from tq.version import VERSION

JOIN_INTERVAL_MS: Final = 1_000
"""How often a node says that it waits."""
UNLISTED_PEERS_MAX: Final = 8
"""How many members that ``cluster.peers`` does not list a waiting node connects to. The oldest is dropped first."""


@attrs.frozen
class JoinRequest:
    """Who waits to be added. is_eager: by itself (``cluster.join``), without an operator."""

    entry: PeerEntry
    incarnation: bytes
    version: str
    is_automatic: bool

    def encode(self) -> bytes:
        where = [self.entry.id, self.entry.peer, self.entry.client]
        return notices.encode(
            Notice.JOIN_REQUEST, {"newcomer": [*where, self.incarnation, self.version, self.is_automatic]}
        )

    @classmethod
    def decode(cls, message: bytes) -> Self:
        """Raises ProtocolError."""
        match notices.decode(message):
            case {"newcomer": [str(id), str(peer), str(client), bytes(incarnation), str(version), bool(is_eager), *_]} if (
                len(incarnation) == limits.ID_BYTES and len(version) <= limits.NAME_CHARS_MAX
            ):  # fmt: skip
                try:
                    return cls(PeerEntry(id, peer, client), incarnation, version, is_eager)
                except ValueError as error:
                    raise ProtocolError(f"a join request has an invalid node ID or address: {error}") from error
        raise ProtocolError("a join request is malformed: it lacks the node's identity or addresses")


@attrs.frozen
class JoinResponse:
    """What it is told: of which cluster, and once it is added the entry that admits it, and the members by then.
    leader: where clients find who leads."""

    cluster_id: bytes
    voters: MembershipList | None = None
    index: int = 0
    leader: str | None = None

    def encode(self) -> bytes:
        added = None if self.voters is None else [self.index, voter_lists.pack(self.voters)]
        return notices.encode(Notice.JOIN_RESPONSE, {"cluster": self.cluster_id, "added": added, "leader": self.leader})

    @classmethod
    def decode(cls, message: bytes) -> Self:
        """Raises ProtocolError."""
        match notices.decode(message):
            case {"cluster": bytes(cluster_id), "added": None, "leader": (str() | None) as leader} if (
                len(cluster_id) == limits.ID_BYTES
            ):
                return cls(cluster_id, leader=leader)
            case {"cluster": bytes(cluster_id), "added": [int(index), bytes(voters), *_]} if (
                len(cluster_id) == limits.ID_BYTES
            ):
                try:
                    return cls(cluster_id, voter_lists.unpack(voters), index)
                except ValueError as error:
                    raise ProtocolError(
                        f"the leader's response to a join request has an invalid member list: {error}"
                    ) from error
        raise ProtocolError("the leader's response to a join request has no valid cluster ID")


class JoinClient:
    """A node that is in no cluster yet, for those that are.

    Args:
        connect: replaces the list of nodes that this node connects to.

    Attributes:
        leader: of the cluster that it waits for, for clients, as far as it was told.
    """

    def __init__(
        self, config: Config, identity: Identity, table: PeerTable, connect: Callable[[list[PeerEntry]], None]
    ) -> None:
        self._config = config
        self._identity = identity
        self._table = table
        self._connect = connect
        self._unlisted_peers: dict[str, PeerEntry] = {}
        self.leader_address: str | None = None

    def send_join_request(self) -> None:
        """Say that it waits."""
        ident = self._identity.build_ident()
        assert ident.incarnation is not None
        is_eager = self._config.cluster.join == "true" and not self._identity.has_set_aside_files
        message = JoinRequest(self._config.peer_entry, ident.incarnation, VERSION, is_eager).encode()
        for peer in self._table.reachable:
            self._table.send(peer, CHANNEL_STATUS, message)

    def on_message(self, peer: str, channel: int, message: bytes) -> None:
        """Handle the notices that concern a waiting node, and ignore all other messages. Raises ProtocolError."""
        if channel != CHANNEL_STATUS:
            return
        if notices.is_notice(Notice.JOIN_RESPONSE, message):
            self._on_join_response(JoinResponse.decode(message))
        elif notices.is_notice(Notice.ADDRESS, message) and not self._identity.is_formed:
            self._connect_back(parse_address_notice(peer, message))

    def _connect_back(self, caller: PeerEntry) -> None:
        configured = {entry.id: entry for entry in self._config.cluster.peers if entry.id != self._config.node.id}
        if caller.id in configured:
            return
        self._unlisted_peers[caller.id] = caller
        if len(self._unlisted_peers) > UNLISTED_PEERS_MAX:
            del self._unlisted_peers[next(iter(self._unlisted_peers))]
        self._connect([*configured.values(), *self._unlisted_peers.values()])

    def _on_join_response(self, place: JoinResponse) -> None:
        if place.voters is None:
            self.leader_address = place.leader
            self._identity.wait_for_cluster(place.cluster_id)
        else:
            self._identity.join_cluster(place.cluster_id, place.voters, place.index)
