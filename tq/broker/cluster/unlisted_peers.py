"""Nodes of the cluster that talk to this one, though its log does not name them.

A node that was down may not know who was added meanwhile, and one with a list that will be cut away may take a member
for removed. Either of those may lead, or need its vote. Answers leave by connections that a node has dialed itself, so
it dials them, too, for as long as they talk: else it would never get the entries that tell it better.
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
    """
    Attributes:
        entries: where they listen: as they say, else as the configuration has it.
    """

    def __init__(self, config: Config, deadlines: Deadlines, on_change: Callable[[], None]) -> None:
        self.entries: dict[str, PeerEntry] = {}
        self._configured = {entry.id: entry for entry in config.cluster.peers}
        self._deadlines = deadlines
        self._on_change = on_change
        self._active: set[str] = set()  # since the last look

    def record_activity(self, id: str, said: PeerEntry | None) -> None:
        """It has been let in, and has sent something. said: where it listens, if that was it."""
        known = self.entries.get(id)
        entry = said or known or self._configured.get(id)
        if entry is None:
            return
        self._active.add(id)
        if known is None:
            self._deadlines.call_later(SILENCE_TIMEOUT_MS, partial(self._expire_if_silent, id))
        if entry != known:
            self.entries[id] = entry
            self._on_change()

    def _expire_if_silent(self, id: str) -> None:
        if id in self._active:
            self._active.remove(id)
            self._deadlines.call_later(SILENCE_TIMEOUT_MS, partial(self._expire_if_silent, id))
        else:
            del self.entries[id]
            self._on_change()
