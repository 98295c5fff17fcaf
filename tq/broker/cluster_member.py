"""A member of a formed group, as the others see it: what comes from them goes to
whoever it is for, and what is for them leaves.

``broker/server/peers.py`` carries the messages over TCP, the simulator (``tq/sim/host.py``) over streams of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from tq import limits
from tq.broker.broker import Broker
from tq.broker.cluster import notices
from tq.broker.cluster.address_change import entry_of
from tq.broker.cluster.notices import Notice
from tq.broker.cluster.unlisted_peers import Callers
from tq.config import Config, PeerEntry
from tq.errors import DataDamaged
from tq.raft.log.damage_messages import alone_text
from tq.raft.log.sync import SyncStrategy
from tq.raft.membership.bootstrap import Identity
from tq.raft.node import Node
from tq.raft.transport.frames import CHANNEL_RAFT, CHANNEL_STATUS, REMOVED
from tq.raft.transport.peer_connection import Ident
from tq.raft.transport.peer_table import PeerTable
from tq.system import Clock, Disk, Random

ELECTION_MS = {"default": limits.RAFT_ELECTION_MS_DEFAULT, "fast": limits.RAFT_ELECTION_MS_FAST}
HEARTBEAT_MS = {"default": limits.RAFT_HEARTBEAT_MS_DEFAULT, "fast": limits.RAFT_HEARTBEAT_MS_FAST}

TELL_MS: Final = 5_000
"""So long a node that is no member any more stays connected: it is told when that is committed."""


def new_node(
    config: Config, identity: Identity, disk: Disk, clock: Clock, random: Random, sync: SyncStrategy, applied_index: int,
    **others: Any,
) -> Node:  # fmt: skip
    """What this member has of Raft. ``others``: arguments of ``Node`` that are not to be as configured."""
    as_configured: dict[str, Any] = {
        "election_ms": ELECTION_MS[config.cluster.profile],
        "heartbeat_ms": HEARTBEAT_MS[config.cluster.profile],
        "segment_bytes": config.storage.segment_bytes,
        "keep_bytes": config.storage.log_keep_bytes,
    }
    node = Node(
        node_id=config.node.id, peers=list(identity.members), disk=disk, clock=clock,
        random=random, sync=sync, applied_index=applied_index, joins=identity.joins, founders=identity.members,
        **(as_configured | others),
    )  # fmt: skip
    identity.begin_log()
    node.voting.set_removed(is_removed=identity.is_removed)
    node.voting.on_removed = lambda: identity.set_removed(is_removed=node.voting.removed)
    return node


class Member:
    """connect: has connections with these nodes from now on."""

    def __init__(
        self,
        identity: Identity,
        node: Node,
        broker: Broker,
        table: PeerTable,
        connect: Callable[[list[PeerEntry]], None],
    ) -> None:
        self.node = node
        self.broker = broker
        self._identity = identity
        self._table = table
        self._connect = connect
        self._leaving: dict[str, PeerEntry] = {}
        self._callers = Callers(broker.config, broker.deadlines, self._connect_all)
        self._is_alone = node.voting.alone
        node.send = self._send_raft
        node.voting.on_change = broker.routing.roster.on_move = self._members_changed
        identity.refusal = node.refusal
        identity.is_gone = node.is_gone
        identity.belongs = lambda name: name in node.voting.members
        broker.leadership.adding.refusals = table.refusals.current
        broker.leadership.adding.last_refusal = table.refusals.last_reason
        table.on_farewell = self._heard_farewell
        self._waiting_room = broker.leadership.adding.waiting_room
        self._waiting_room.on_change = self._connect_all
        broker.status.peer_statistics = self._waiting_room.ways = table.report
        self._members_changed()
        if identity.was_added:
            table.hear_again()
        for peer in table.reachable:
            broker.on_peer(peer, True)

    def received(self, ident: Ident, channel: int, message: bytes) -> None:
        """Raises ProtocolError: no node of ours says that."""
        if ident.cluster_id is None:  # it is in no cluster yet, and can only say that it waits
            if channel == CHANNEL_STATUS and notices.is_a(Notice.WAITS, message):
                self._waiting_room.received(message)
            return
        if ident.node_id not in self.broker.routing.roster.others:
            listens = channel == CHANNEL_STATUS and notices.is_a(Notice.LISTENS, message)
            self._callers.hear(ident.node_id, entry_of(ident.node_id, message) if listens else None)
        if channel == CHANNEL_RAFT:
            self.node.receive(ident.node_id, message, ident.incarnation)
        else:
            self.broker.on_peer_message(ident.node_id, channel, message)

    def peer_gone(self, peer: str) -> None:
        """No connection with it is left, in either direction."""
        self.node.peer_gone(peer)
        if self.node.wake is not None:
            self.node.wake()

    def _members_changed(self) -> None:
        """Other data directories may count than before, and other nodes belong to the cluster."""
        before = self._others()
        self.broker.routing.roster.look()
        for id in sorted(before.keys() - self._others().keys()):
            self._leaving[id] = before[id]
            self.broker.deadlines.after(TELL_MS, partial(self._part, id))
        self._connect_all()
        self._drop()
        if self._is_alone and not self.node.voting.alone:
            self.broker.deadlines.after(0, self.draw_mark)  # an image from before would lead alone
        self._is_alone = self.node.voting.alone

    def draw_mark(self) -> None:
        """An older copy of the data directory is told from this one by it."""
        self._identity.draw_mark()
        self._table.tell_marks()

    def _part(self, id: str) -> None:
        self._leaving.pop(id, None)
        self._connect_all()
        self._drop()

    def _drop(self) -> None:
        """End connections with directories that count no more."""
        self._table.drop(lambda ident: ident.node_id not in self._leaving and self._identity.is_ruled_out(ident))

    def _heard_farewell(self, code: bytes, words: str) -> None:
        """Raises DataDamaged: this node leads alone, beside its cluster."""
        if code == REMOVED:  # whoever led may have died before it could say so
            self.node.voting.set_removed(is_removed=True)
        elif self.node.voting.alone:
            raise DataDamaged(alone_text(words))

    def _connect_all(self) -> None:
        waiting = {entry.id: entry for entry in self._waiting_room.entries}
        self._connect(list((self._callers.entries | waiting | self._leaving | self._others()).values()))

    def _others(self) -> dict[str, PeerEntry]:
        roster = self.broker.routing.roster
        return {entry.id: entry for entry in roster.nodes if entry.id in roster.others}

    def _send_raft(self, peer: str, message: bytes) -> None:
        self._table.send(peer, CHANNEL_RAFT, message)
