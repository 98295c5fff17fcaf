"""Decides whether a cluster lacks a feature that a worker must declare, or is merely still starting.

A node lists a new feature only once it knows that all nodes support it. A node that has just started may not have
reached its peers or applied the log yet, and then looks like a node of an old cluster. Features are listed only in the
handshake, so the worker reconnects a few times before it concludes that one is missing.
"""

from __future__ import annotations

from typing import Final

from tq.protocol import messages as m
from tq.protocol.cluster_pin import NO_CLUSTER

RECHECKS: Final = 3
RECHECK_MS: Final = 1_000


class FeatureCheck:
    """The features of the current connection, and how far they can be trusted."""

    def __init__(self) -> None:
        self._hello: m.HelloReply | None = None
        self._connected_ms = 0
        self._led_connections = 0  # The connections to a node that reported a leader.

    def on_connected(self, hello: m.HelloReply, now_ms: int) -> None:
        self._hello, self._connected_ms = hello, now_ms
        self._led_connections += hello.leader is not None

    def on_session_lost(self) -> None:
        """Start again, because the next registration may reach a restored cluster."""
        self._led_connections = 0

    def lacks(self, feature: str) -> bool:
        """Return whether the broker omitted a feature.

        A node without a cluster lists none. It rejects the registration anyway, and explains what it is waiting for.
        """
        assert self._hello is not None
        return self._hello.cluster_id != NO_CLUSTER and feature not in self._hello.features

    def plan_recheck(self) -> int | None:
        """Return the monotonic time at which to reconnect for a missing feature, or None if its absence is certain."""
        return self._connected_ms + RECHECK_MS if self._led_connections <= RECHECKS else None
