"""Who wants to hear of events (``events.py``), from where on, and who no more."""

from __future__ import annotations

from typing import Final

import attrs

from tq.broker.core.requester import Requester
from tq.broker.core.routing import LeaderState, Router
from tq.broker.replica.applier import Applier
from tq.broker.replica.events import CONNECTION_SUBSCRIPTIONS_MAX, ORDINAL_MAX, EventStream
from tq.broker.replica.result_waiters import WaitRegistry
from tq.errors import Backpressure, InvalidRequest
from tq.protocol import messages as m
from tq.protocol.event_filter import EventFilter
from tq.raft.node import Node

CATCH_UP_TIMEOUT_MS: Final = 2_000
"""So long a node that has a leader may not have heard of the place from which on somebody wants to
hear. Then it is a place in the log of another cluster: this one may take years to get there, so what
happens is told from now on, with a gap."""


@attrs.frozen(eq=False)
class SubscriptionHandlers:
    _node: Node
    _applier: Applier
    _events: EventStream
    _waits: WaitRegistry
    _router: Router

    def subscribe(self, asker: Requester, message: m.Subscribe) -> None:
        if self._events.count(asker) >= CONNECTION_SUBSCRIPTIONS_MAX:
            raise Backpressure(f"this connection has reached its limit of {CONNECTION_SUBSCRIPTIONS_MAX} subscriptions")
        seen = message.after
        if seen is not None and len(seen) != 2:
            raise InvalidRequest.of("after", seen, "must be a list of a log index and an ordinal")
        if seen is None or seen[0] <= self._committed_index:
            self._subscribe(asker, message, seen)
            return

        def waited(in_time: bool) -> None:
            asker.on_close.pop(message.rid, None)
            has_leader = self._router.leader_state in (LeaderState.SERVING, LeaderState.REMOTE)
            if in_time or not has_leader or seen[0] <= self._committed_index:
                self._subscribe(asker, message, seen)
            else:
                self._subscribe(asker, message, None, has_gap=True)

        asker.on_close[message.rid] = self._waits.wait_for_index(seen[0], CATCH_UP_TIMEOUT_MS, waited)

    def unsubscribe(self, asker: Requester, message: m.Unsubscribe) -> None:
        self._events.unsubscribe(asker, message.subscription)
        asker.send(m.UnsubscribeReply(message.rid))

    def _subscribe(
        self, asker: Requester, message: m.Subscribe, seen: list[int] | None, *, has_gap: bool = False
    ) -> None:
        after, applied_index, committed_index = seen, self._applier.applied_index, self._committed_index
        if after is None and committed_index > applied_index:
            after = [committed_index, ORDINAL_MAX]  # what this node catches up with is not news
        is_complete = self._events.subscribe(asker, message.rid, message.id, after, EventFilter.from_row(message.only))
        asker.send(m.SubscribeReply(message.rid, applied_index, is_complete and not has_gap))
        if seen is not None:
            self._events.replay(asker, message.rid, seen)

    @property
    def _committed_index(self) -> int:
        """Committed as far as this node has heard, applied here or not."""
        return max(self._node.commit_queue.commit_index, self._node.leader_commit or 0)
