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

SAMPLE_INTERVAL_MS: Final = 1_000
WINDOW_SAMPLES: Final = 30
"""Speeds are of the time of so many."""
SAMPLES_MIN: Final = 5
"""After fewer, nothing is said of them."""


@attrs.frozen
class ProgressSample:
    """What was there, what had been written to the log by then, and what had arrived."""

    at_ms: int
    log_bytes: int
    received_bytes: int


@attrs.define
class FollowerProgress:
    """here_bytes: what has arrived since it was seen to lack something. missing_bytes: what it lacks; None: its
    snapshot is still being made."""

    received_bytes: int = 0
    missing_bytes: int | None = None
    samples: deque[ProgressSample] = attrs.field(factory=lambda: deque(maxlen=WINDOW_SAMPLES + 1))

    def add_sample(self, missing_bytes: int | None, grown_bytes: int, now_ms: int) -> None:
        """grown_bytes: by so much the log is longer than at the last look."""
        if self.missing_bytes is not None and missing_bytes is not None:
            came_bytes = self.missing_bytes + grown_bytes - missing_bytes
            if came_bytes < 0:  # it needs another snapshot, and begins again
                self.received_bytes = came_bytes = 0
                self.samples.clear()
            self.received_bytes += came_bytes
        self.missing_bytes = missing_bytes
        if missing_bytes is not None:
            log_bytes = self.samples[-1].log_bytes + grown_bytes if self.samples else 0
            self.samples.append(ProgressSample(now_ms, log_bytes, self.received_bytes))

    def as_dict(self) -> dict[str, Any]:
        """left_ms: null while the speeds are, and for one that is slower than the log grows. is_slow: it has been so
        for all the time that is looked at."""
        missing_bytes = self.missing_bytes
        found: dict[str, Any] = {
            "bytes": self.received_bytes,
            "of_bytes": None if missing_bytes is None else self.received_bytes + missing_bytes,
            "bytes_per_s": None,
            "log_bytes_per_s": None,
            "left_ms": None,
            "is_slow": False,
        }
        if missing_bytes is not None and len(self.samples) > SAMPLES_MIN:
            first, last = self.samples[0], self.samples[-1]
            length_ms = last.at_ms - first.at_ms
            came_bytes, grown_bytes = last.received_bytes - first.received_bytes, last.log_bytes - first.log_bytes
            found["bytes_per_s"] = came_bytes * 1000 // length_ms
            found["log_bytes_per_s"] = grown_bytes * 1000 // length_ms
            if came_bytes > grown_bytes:
                found["left_ms"] = missing_bytes * length_ms // (came_bytes - grown_bytes)
            found["is_slow"] = came_bytes <= grown_bytes and len(self.samples) > WINDOW_SAMPLES
        return found


class ReplicationProgress:
    def __init__(self, node: Node, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self._followers: dict[str, FollowerProgress] = {}
        self._next_sample_ms = 0
        self._sampled_index = 0  # of the log at the last look

    def run_once(self) -> None:
        """While this node leads."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_sample_ms:
            return
        self._next_sample_ms = now_ms + SAMPLE_INTERVAL_MS
        journal = self._node.journal
        grown_bytes, self._sampled_index = journal.bytes_after(self._sampled_index), journal.durable_index
        found = self._node.missing_bytes()
        self._followers = {peer: self._followers.get(peer) or FollowerProgress() for peer in found}
        for peer, missing_bytes in found.items():
            self._followers[peer].add_sample(missing_bytes, grown_bytes, now_ms)

    def clear(self) -> None:
        """The next leader knows it."""
        self._followers = {}

    def by_node(self) -> dict[str, dict[str, Any]]:
        return {peer: copy.as_dict() for peer, copy in self._followers.items()}
