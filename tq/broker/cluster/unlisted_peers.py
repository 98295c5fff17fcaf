"""Tracks cluster members that contact this node although its log does not list them.

A node that was down may have missed the addition of a member. A node with an uncommitted member list, which will later
be overwritten, may regard a member as removed. In both cases the unlisted member may be the leader, or may need this
node's vote. Nodes send only over connections that they opened themselves, so this node connects to an unlisted peer for
as long as that peer keeps sending. Otherwise, it would never receive the entries that correct its member list.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from tq.broker.cluster.address_change import ANNOUNCE_INTERVAL_MS
from tq.broker.core.deadlines import Deadlines
from tq.config import Config, PeerEntry

SILENCE_TIMEOUT_MS: Final = 3 * ANNOUNCE_INTERVAL_MS


class UnlistedPeers:
    """The unlisted peers that have recently sent a message.

    Attributes:
        entries: Each peer's address, as it announced it or else as it is configured.
    """

    def __init__(self, config: Config, deadlines: Deadlines, on_change: Callable[[], None]) -> None:
        self.entries: dict[str, PeerEntry] = {}
        self._configured = {entry.id: entry for entry in config.cluster.peers}
        self._deadlines = deadlines
        # Called when ``entries`` changes, to update this node's connections.
        self._on_change = on_change
        self._active: set[str] = set()  # Peers that sent a message since their last check.

    def record_activity(self, id: str, announced: PeerEntry | None) -> None:
        """Record a message from an authenticated peer that is missing from this node's member list.

        ``announced`` is the peer's address, if the message contained one. A peer whose address is unknown is ignored.
        """
        current = self.entries.get(id)
        entry = announced or current or self._configured.get(id)
        if entry is None:
            return
        self._active.add(id)
        if current is None:
            self._deadlines.call_later(SILENCE_TIMEOUT_MS, partial(self._expire_if_silent, id))
        if entry != current:
            self.entries[id] = entry
            self._on_change()

    def _expire_if_silent(self, id: str) -> None:
        if id in self._active:
            self._active.remove(id)
            self._deadlines.call_later(SILENCE_TIMEOUT_MS, partial(self._expire_if_silent, id))
        else:
            del self.entries[id]
            self._on_change()
