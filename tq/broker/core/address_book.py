"""Who belongs to the cluster, as the log has it, and where each listens: as it says itself
(``broker/cluster/address_change.py``), else as the log, else as the configuration."""

from __future__ import annotations

from collections.abc import Callable

from tq.broker.core.requester import Requester
from tq.config import Config, PeerEntry
from tq.protocol.messages import Nodes
from tq.raft.node import Node


def _noop() -> None:
    """Nobody has connections."""


class AddressBook:
    """
    Attributes:
        nodes: all of them; none for a node that never had others.
        others: their ids without this node's. voters: of those, who votes. All three are always as it is now: hold
            them, do not copy them.
        own: where this node listens, for the others; None: there are none.
        on_move: called when one listens elsewhere; it must ``look``.
    """

    def __init__(self, config: Config, node: Node) -> None:
        self.nodes: list[PeerEntry] = []
        self.peer_ids: list[str] = []
        self.peer_voter_ids: list[str] = []
        self._config = config
        self._node = node
        self.own_entry = config.peer_entry if config.cluster.peers else None
        self.on_address_change: Callable[[], None] = _noop
        self._announced: dict[str, tuple[PeerEntry, tuple[str, ...]]] = {}  # and what the log said before
        self._subscribers: dict[Requester, None] = {}
        self._is_multi_node = False
        self.refresh()

    def refresh(self) -> None:
        """The log may say something else than before."""
        voting = self._node.membership
        known = {entry.id: entry for entry in self._config.cluster.peers}
        ids = voting.members or list(known)  # the log of one that joins is empty at first
        for id in ids:
            logged = self.logged_addresses(id)
            if logged:
                known[id] = PeerEntry(id, *logged)
            if id in self._announced and self._announced[id][1] == logged:
                known[id] = self._announced[id][0]
        if self.own_entry is not None:
            known[self.own_entry.id] = self.own_entry
        before = self._nodes_message()
        self.nodes[:] = [known[id] for id in ids if id in known]
        self.peer_ids[:] = [id for id in ids if id != self._config.node.id]
        self.peer_voter_ids[:] = voting.peers
        self._is_multi_node |= len(voting.voters) > 1 and voting.list_index <= self._node.commit_queue.commit_index
        if self._nodes_message() != before:
            for asker in list(self._subscribers):  # one that cannot take it is closed, and leaves
                self._notify(asker)

    def find(self, id: str) -> PeerEntry | None:
        return next((entry for entry in self.nodes if entry.id == id), None)

    def update_address(self, entry: PeerEntry) -> bool:
        """It says that it listens there now, which counts until the log says something new of it. Whether that is
        news."""
        if self.find(entry.id) in (None, entry):
            return False
        self._announced[entry.id] = entry, self.logged_addresses(entry.id)
        self.on_address_change()
        return True

    @property
    def has_unlogged_change(self) -> bool:
        """The log does not have yet where one listens now."""
        return any(
            (entry.peer, entry.client) != self.logged_addresses(entry.id)
            for entry in self.nodes
            if entry.id in self._announced or self.logged_addresses(entry.id)
        )

    @property
    def has_logged_addresses(self) -> bool:
        """The log has addresses: a node that cannot read them has stopped."""
        return any(seat.addresses for seat in self._node.membership.records.values())

    def logged_addresses(self, id: str) -> tuple[str, ...]:
        """Where it listens, by the log: for nodes and for clients; empty: that does not say."""
        seat = self._node.membership.records.get(id)
        return () if seat is None else seat.addresses

    def subscribe(self, asker: Requester) -> None:
        """From now on it is told where the nodes are."""
        if not asker.is_closed:
            self._subscribers[asker] = None
            asker.on_close[self] = lambda: self._subscribers.pop(asker, None)
            self._notify(asker)

    def _notify(self, asker: Requester) -> None:
        if self.nodes:
            asker.send(self._nodes_message())

    def _nodes_message(self) -> Nodes:
        return Nodes([entry.client for entry in self.nodes], self._is_multi_node)
