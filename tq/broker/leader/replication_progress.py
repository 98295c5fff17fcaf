"""Estimates the progress and remaining time of followers that are catching up, such as new nodes.

The leader samples how many bytes each follower lacks once per second, counting both the snapshot and the log after it.
The log grows in the meantime, so a follower that receives data more slowly than the log grows never catches up.
"""

from collections import deque
from typing import Final

import attrs

from tq.model.status import ByteProgress, CatchUpProgress
from tq.raft.node import Node
from tq.system import Clock

SAMPLE_INTERVAL_MS: Final = 1_000
WINDOW_SAMPLES: Final = 30
"""The number of samples over which speeds are averaged."""
SAMPLES_MIN: Final = 5
"""No speed is reported until there are more samples than this."""


@attrs.frozen
class ProgressSample:
    """The cumulative bytes that were appended to the log, and received by the follower, at one moment."""

    at_ms: int
    log_bytes: int
    received_bytes: int


@attrs.define
class FollowerProgress:
    """The progress of one follower.

    Attributes:
        received_bytes: The bytes received since the follower was first seen lagging.
        missing_bytes: The bytes that it still lacks, or None while its snapshot is being created.
    """

    received_bytes: int = 0
    missing_bytes: int | None = None
    samples: deque[ProgressSample] = attrs.field(factory=lambda: deque(maxlen=WINDOW_SAMPLES + 1))

    def add_sample(self, missing_bytes: int | None, grown_bytes: int, now_ms: int) -> None:
        """Record how many bytes the follower still lacks, and derive how many it has received.

        ``grown_bytes`` is how much the leader's log has grown since the previous sample.
        """
        if self.missing_bytes is not None and missing_bytes is not None:
            arrived_bytes = self.missing_bytes + grown_bytes - missing_bytes
            if arrived_bytes < 0:  # The follower needs another snapshot, so it starts over.
                self.received_bytes = arrived_bytes = 0
                self.samples.clear()
            self.received_bytes += arrived_bytes
        self.missing_bytes = missing_bytes
        if missing_bytes is not None:
            log_bytes = self.samples[-1].log_bytes + grown_bytes if self.samples else 0
            self.samples.append(ProgressSample(now_ms, log_bytes, self.received_bytes))

    def as_dict(self) -> CatchUpProgress:
        """Return the progress for the cluster status.

        ``left_ms`` is None until the speeds are known, and if the follower is slower than the log grows. ``is_slow``
        means that it has been that slow for a whole sampling window.
        """
        missing_bytes = self.missing_bytes
        progress: CatchUpProgress = {
            "bytes": self.received_bytes,
            "of_bytes": None if missing_bytes is None else self.received_bytes + missing_bytes,
            "bytes_per_s": None,
            "log_bytes_per_s": None,
            "left_ms": None,
            "is_slow": False,
        }
        if missing_bytes is not None and len(self.samples) > SAMPLES_MIN:
            first, last = self.samples[0], self.samples[-1]
            window_ms = last.at_ms - first.at_ms
            arrived_bytes, grown_bytes = last.received_bytes - first.received_bytes, last.log_bytes - first.log_bytes
            progress["bytes_per_s"] = arrived_bytes * 1000 // window_ms
            progress["log_bytes_per_s"] = grown_bytes * 1000 // window_ms
            if arrived_bytes > grown_bytes:
                progress["left_ms"] = missing_bytes * window_ms // (arrived_bytes - grown_bytes)
            progress["is_slow"] = arrived_bytes <= grown_bytes and len(self.samples) > WINDOW_SAMPLES
        return progress


class ReplicationProgress:
    """Tracks every lagging follower while this node is the leader."""

    def __init__(self, node: Node, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self._followers: dict[str, FollowerProgress] = {}
        self._next_sample_ms = 0
        self._sampled_index = 0  # The log's durable index at the previous sample.

    def run_once(self) -> None:
        """Sample all lagging followers if a sample is due."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_sample_ms:
            return
        self._next_sample_ms = now_ms + SAMPLE_INTERVAL_MS
        # A follower must also receive what the leader's log has gained since the previous sample (`grown_bytes`).
        journal = self._node.journal
        grown_bytes, self._sampled_index = journal.bytes_after(self._sampled_index), journal.durable_index
        missing_by_peer = self._node.missing_bytes()
        self._followers = {peer: self._followers.get(peer) or FollowerProgress() for peer in missing_by_peer}
        for peer, missing_bytes in missing_by_peer.items():
            self._followers[peer].add_sample(missing_bytes, grown_bytes, now_ms)

    def clear(self) -> None:
        """Discard all samples when leadership ends. The next leader takes its own."""
        self._followers = {}

    def by_node(self, preparation: ByteProgress | None = None) -> dict[str, CatchUpProgress]:
        """Return each lagging follower's progress. Those that wait for a snapshot get its ``preparation``."""
        copies = {peer: progress.as_dict() for peer, progress in self._followers.items()}
        for copy in copies.values():
            if preparation is not None and copy["of_bytes"] is None:
                copy["preparation"] = preparation
        return copies


def describe_verification(verification: ByteProgress) -> CatchUpProgress:
    """Return the progress of a node that is verifying a received snapshot, which only that node knows."""
    return {
        "bytes": verification["bytes"],
        "of_bytes": verification["of_bytes"],
        "left_ms": verification["left_ms"],
        "bytes_per_s": None,
        "log_bytes_per_s": None,
        "is_slow": False,
        "is_verifying": True,
    }
