"""An actor that subscribes to events."""

from typing import Any

from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import Workload


class EventListener(Actor):
    """An actor that resumes its subscription after the last event received.

    It checks that event IDs increase, and that no event is missing unless the broker reported a gap.
    """

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name)
        self._is_subscribed = False
        # The log index of the last received event, and its position in that log entry.
        self._last_event_id: tuple[int, int] | None = None
        # The next event must directly follow that one, because the broker reported no gap.
        self._expects_no_gap = False
        self.events = 0  # The number of events received.

    def act(self) -> None:
        """Subscribe to the events after the last one received, or maybe send a ping if already subscribed."""
        if not self._is_subscribed:
            self._is_subscribed = True
            # The fields are the task to watch (None for all tasks), and the ID of the event to resume after.
            self.request(
                self._on_subscribed,
                m.Subscribe,
                None,
                None if self._last_event_id is None else list(self._last_event_id),
            )
        elif self.chance(3):
            self.request(lambda reply: None, m.Ping)

    def on_disconnect(self) -> None:
        self._is_subscribed = False

    def _on_subscribed(self, reply: Any) -> None:
        """Record whether the broker can resume the events without a gap. After an error, subscribe again later."""
        if isinstance(reply, m.ErrorReply):
            self._is_subscribed = False
        else:
            self._expects_no_gap = bool(reply.complete)

    def on_push(self, push: m.Message) -> None:
        """Check that the received events are in order, match the log, and have no unreported gaps.

        ``push.last`` means that the subscription has ended.
        """
        if not isinstance(push, m.Event):
            return
        for row in push.events:
            index, ordinal, *_ = row
            key = (index, ordinal)
            assert self._last_event_id is None or key > self._last_event_id, (
                f"event {key} arrived out of order, after {self._last_event_id}"
            )
            # Passing the previous event's ID makes the checker also verify that no event is missing in between.
            self.workload.event_log.check(row, self._last_event_id if self._expects_no_gap else None)
            self._last_event_id = key
            # Only the first event after a new subscription may follow a gap.
            self._expects_no_gap = True
            self.events += 1
        if push.last:
            self._is_subscribed = False
