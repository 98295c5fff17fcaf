"""How far the nodes are that do not have all yet, such as new ones, and about how long they still need.

A leader knows what each lacks, a snapshot and the log behind it alike, and looks at it each second. The log grows
meanwhile: a node that takes it more slowly than it grows never has all.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final

import attrs

from tq.raft.node import Node
from tq.system import Clock

LOOK_MS: Final = 1_000
LOOKS: Final = 30
"""Speeds are of the time of so many."""
LOOKS_MIN: Final = 5
"""After fewer, nothing is said of them."""


@attrs.frozen
class Look:
    """What was there, what had been written to the log by then, and what had arrived."""

    at_ms: int
    log_bytes: int
    here_bytes: int


@attrs.define
class Copy:
    """here_bytes: what has arrived since it was seen to lack something. missing_bytes: what it lacks; None: its
    snapshot is still being made."""

    here_bytes: int = 0
    missing_bytes: int | None = None
    looks: deque[Look] = attrs.field(factory=lambda: deque(maxlen=LOOKS + 1))

    def look(self, missing_bytes: int | None, grown_bytes: int, now_ms: int) -> None:
        """grown_bytes: by so much the log is longer than at the last look."""
        if self.missing_bytes is not None and missing_bytes is not None:
            came_bytes = self.missing_bytes + grown_bytes - missing_bytes
            if came_bytes < 0:  # it needs another snapshot, and begins again
                self.here_bytes = came_bytes = 0
                self.looks.clear()
            self.here_bytes += came_bytes
        self.missing_bytes = missing_bytes
        if missing_bytes is not None:
            log_bytes = self.looks[-1].log_bytes + grown_bytes if self.looks else 0
            self.looks.append(Look(now_ms, log_bytes, self.here_bytes))

    def as_dict(self) -> dict[str, Any]:
        """left_ms: null while the speeds are, and for one that is slower than the log grows. is_slow: it has been so
        for all the time that is looked at."""
        missing_bytes = self.missing_bytes
        found: dict[str, Any] = {
            "bytes": self.here_bytes,
            "of_bytes": None if missing_bytes is None else self.here_bytes + missing_bytes,
            "bytes_per_s": None,
            "log_bytes_per_s": None,
            "left_ms": None,
            "is_slow": False,
        }
        if missing_bytes is not None and len(self.looks) > LOOKS_MIN:
            first, last = self.looks[0], self.looks[-1]
            length_ms = last.at_ms - first.at_ms
            came_bytes, grown_bytes = last.here_bytes - first.here_bytes, last.log_bytes - first.log_bytes
            found["bytes_per_s"] = came_bytes * 1000 // length_ms
            found["log_bytes_per_s"] = grown_bytes * 1000 // length_ms
            if came_bytes > grown_bytes:
                found["left_ms"] = missing_bytes * length_ms // (came_bytes - grown_bytes)
            found["is_slow"] = came_bytes <= grown_bytes and len(self.looks) > LOOKS
        return found


class Copies:
    def __init__(self, node: Node, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self._copies: dict[str, Copy] = {}
        self._next_ms = 0
        self._index = 0  # of the log at the last look

    def run_once(self) -> None:
        """While this node leads."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_ms:
            return
        self._next_ms = now_ms + LOOK_MS
        journal = self._node.journal
        grown_bytes, self._index = journal.bytes_behind(self._index), journal.durable_index
        found = self._node.missing_bytes()
        self._copies = {peer: self._copies.get(peer) or Copy() for peer in found}
        for peer, missing_bytes in found.items():
            self._copies[peer].look(missing_bytes, grown_bytes, now_ms)

    def end(self) -> None:
        """The next leader knows it."""
        self._copies = {}

    def by_node(self) -> dict[str, dict[str, Any]]:
        return {peer: copy.as_dict() for peer, copy in self._copies.items()}
