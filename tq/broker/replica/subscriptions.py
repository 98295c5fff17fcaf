"""Handlers that start and end subscriptions to the event stream (``events.py``)."""

from collections.abc import Callable
from typing import Final

import attrs

from tq.broker.core.handler_table import handles
from tq.broker.core.requester import Requester
from tq.broker.replica.applier import Applier
from tq.broker.replica.events import CONNECTION_SUBSCRIPTIONS_MAX, ORDINAL_MAX, EventStream
from tq.broker.replica.result_waiters import WaitRegistry
from tq.errors import Backpressure, InvalidRequest
from tq.protocol import messages as m
from tq.protocol.event_filter import EventFilter
from tq.raft.node import Node

CATCH_UP_TIMEOUT_MS: Final = 2_000
"""How long a node waits to reach a subscriber's resume position.

After that, the node asks the leader. A position that the leader has not reached comes from another cluster's log. The
subscription then starts at the current position and reports a gap.
"""


@attrs.frozen(eq=False)
class SubscriptionHandlers:
    _node: Node
    _applier: Applier
    _events: EventStream
    _waits: WaitRegistry
    _catch_up: Callable[[Requester, int, Callable[[bool], None]], None]

    @handles(m.Subscribe)
    def subscribe(self, requester: Requester, message: m.Subscribe) -> None:
        """Start a subscription. If its resume position is ahead of this node, first wait for the node to catch up."""
        if self._events.count(requester) >= CONNECTION_SUBSCRIPTIONS_MAX:
            raise Backpressure(f"this connection has reached its limit of {CONNECTION_SUBSCRIPTIONS_MAX} subscriptions")
        # The resume position is the client's last event, as ``[log index, number of the event within that entry]``.
        resume_after = message.after
        if resume_after is not None and len(resume_after) != 2:
            raise InvalidRequest.of("after", resume_after, "must be a list of a log index and an ordinal")
        if resume_after is None or resume_after[0] <= self._committed_index:
            self._subscribe(requester, message, resume_after)
            return

        def on_wait_over(in_time: bool) -> None:
            requester.on_close.pop(message.rid, None)
            if in_time or resume_after[0] <= self._committed_index:
                self._subscribe(requester, message, resume_after)
            else:
                self._catch_up(requester, message.rid, on_caught_up)

        def on_caught_up(is_confirmed: bool) -> None:
            if is_confirmed and resume_after[0] > self._committed_index:
                self._subscribe(requester, message, None, has_gap=True)
            else:
                self._subscribe(requester, message, resume_after)

        requester.on_close[message.rid] = self._waits.wait_for_index(resume_after[0], CATCH_UP_TIMEOUT_MS, on_wait_over)

    @handles(m.Unsubscribe)
    def unsubscribe(self, requester: Requester, message: m.Unsubscribe) -> None:
        self._events.unsubscribe(requester, message.subscription)
        requester.send(m.UnsubscribeReply(message.rid))

    def _subscribe(
        self, requester: Requester, message: m.Subscribe, resume_after: list[int] | None, *, has_gap: bool = False
    ) -> None:
        """Register an event subscription, reply, and resend the buffered events that follow ``resume_after``.

        ``resume_after`` identifies the last event that the client received, as ``[log index, number of the event within
        that entry]``. None requests only new events.

        The reply tells the client whether it has missed events that are no longer buffered. With ``has_gap``, the reply
        always reports missed events.
        """
        start_after, applied_index, committed_index = resume_after, self._applier.applied_index, self._committed_index
        # New events start after the last event (``ORDINAL_MAX``) of the last committed entry.
        if start_after is None and committed_index > applied_index:
            start_after = [committed_index, ORDINAL_MAX]  # Entries that this node has yet to apply are not new events.
        # ``message.only`` is the client's event filter. ``is_complete`` is False if requested events are no longer
        # buffered.
        is_complete = self._events.subscribe(
            requester, message.rid, message.id, start_after, EventFilter.from_row(message.only)
        )
        requester.send(m.SubscribeReply(message.rid, applied_index, is_complete and not has_gap))
        if resume_after is not None:
            self._events.replay(requester, message.rid, resume_after)

    @property
    def _committed_index(self) -> int:
        """The highest index that this node knows to be committed, even if it has not received or applied that entry."""
        return max(self._node.commit_queue.commit_index, self._node.leader_commit or 0)
