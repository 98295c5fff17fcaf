"""Who belongs to the cluster, as the log has it, and where each listens: as it says itself
(``broker/cluster/address_change.py``), else as the log, else as the configuration."""

from __future__ import annotations

from collections.abc import Callable

from tq.broker.core.requester import Asker
from tq.config import Config, PeerEntry
from tq.protocol.messages import Nodes
from tq.raft.node import Node


def _nothing() -> None:
    """Nobody has connections."""


class Roster:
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
        self.others: list[str] = []
        self.voters: list[str] = []
        self._config = config
        self._node = node
        self.own = config.entry if config.cluster.peers else None
        self.on_move: Callable[[], None] = _nothing
        self._moved: dict[str, tuple[PeerEntry, tuple[str, ...]]] = {}  # and what the log said before
        self._told: dict[Asker, None] = {}
        self._are_several = False
        self.look()

    def look(self) -> None:
        """The log may say something else than before."""
        voting = self._node.voting
        known = {entry.id: entry for entry in self._config.cluster.peers}
        ids = voting.members or list(known)  # the log of one that joins is empty at first
        for id in ids:
            logged = self.logged(id)
            if logged:
                known[id] = PeerEntry(id, *logged)
            if id in self._moved and self._moved[id][1] == logged:
                known[id] = self._moved[id][0]
        if self.own is not None:
            known[self.own.id] = self.own
        before = self._message()
        self.nodes[:] = [known[id] for id in ids if id in known]
        self.others[:] = [id for id in ids if id != self._config.node.id]
        self.voters[:] = voting.peers
        self._are_several |= len(voting.voters) > 1 and voting.listed_index <= self._node.committed.index
        if self._message() != before:
            for asker in list(self._told):  # one that cannot take it is closed, and leaves
                self._tell(asker)

    def find(self, id: str) -> PeerEntry | None:
        return next((entry for entry in self.nodes if entry.id == id), None)

    def hear(self, entry: PeerEntry) -> bool:
        """It says that it listens there now, which counts until the log says something new of it. Whether that is
        news."""
        if self.find(entry.id) in (None, entry):
            return False
        self._moved[entry.id] = entry, self.logged(entry.id)
        self.on_move()
        return True

    @property
    def has_moved(self) -> bool:
        """The log does not have yet where one listens now."""
        return any(
            (entry.peer, entry.client) != self.logged(entry.id)
            for entry in self.nodes
            if entry.id in self._moved or self.logged(entry.id)
        )

    @property
    def is_logged(self) -> bool:
        """The log has addresses: a node that cannot read them has stopped."""
        return any(seat.addresses for seat in self._node.voting.admitted.values())

    def logged(self, id: str) -> tuple[str, ...]:
        """Where it listens, by the log: for nodes and for clients; empty: that does not say."""
        seat = self._node.voting.admitted.get(id)
        return () if seat is None else seat.addresses

    def tell(self, asker: Asker) -> None:
        """From now on it is told where the nodes are."""
        if not asker.is_closed:
            self._told[asker] = None
            asker.on_close[self] = lambda: self._told.pop(asker, None)
            self._tell(asker)

    def _tell(self, asker: Asker) -> None:
        if self.nodes:
            asker.send(self._message())

    def _message(self) -> Nodes:
        return Nodes([entry.client for entry in self.nodes], self._are_several)
