"""Tells the leader that clients are reading from this follower, so that it does not batch the follower's updates.

The leader cannot see those clients, because a follower serves reads, waits and subscriptions itself. The notices affect
only latency.
"""

from __future__ import annotations

from typing import Final

from tq.broker.cluster import notices
from tq.broker.cluster.notices import Notice
from tq.broker.core.context import NodeContext
from tq.raft.transport.frames import CHANNEL_STATUS

INTERVAL_MS: Final = 1_000


class ReaderNotices:
    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._next_ms = 0

    def send_if_due(self) -> None:
        context = self._context
        leader = context.node.leader_id
        if leader is not None and leader != context.id and (now_ms := context.clock.monotonic_ms()) >= self._next_ms:
            self._next_ms = now_ms + INTERVAL_MS
            context.send(leader, CHANNEL_STATUS, notices.encode(Notice.READERS, {}))
