"""The event stream: sends applied events to subscribers in order, and keeps a bounded buffer for those that reconnect.

An event's ID is ``(index, ordinal)``. It is the same on every node, so a subscriber can resume on another one. A
subscriber that does not read gets a final message with ``last`` set, so nothing is buffered for it indefinitely.

The work per entry is proportional to what must be sent. Subscribers to a single task are looked up by its ID, and
frames are encoded once for all subscribers with the same filter. Thousands of subscribers are served in chunks, one
entry after another.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Set
from functools import cached_property
from itertools import repeat
from typing import Any, Final

import attrs

from tq import limits
from tq.auth.permissions import ALL_QUEUES, QueueScope
from tq.broker.core.requester import Requester
from tq.broker.replica.applier import Applier
from tq.model import cbor
from tq.protocol.event_filter import EventFilter
from tq.protocol.messages import Event
from tq.statemachine.event_batch import EventBatch, EventRun
from tq.statemachine.results import ApplyResult

SUBSCRIBER_OUT_BYTES_MAX = 4 * limits.MIB
FRAME_EVENTS_MAX = 500
CONNECTION_SUBSCRIPTIONS_MAX = 64
ORDINAL_MAX = 1 << 32  # Greater than the ordinal of any event.
CHUNK_COST: Final = 100  # The work per chunk, where one unit is sending to one subscriber.
ROWS_PER_COST_UNIT: Final = 10  # Building this many rows costs one unit.

Row = list[Any]
"""An event: ``[index, ordinal, kind, id, time_ms, queue, type, fence, extra]``."""
ORDINAL_COLUMN = 1
QUEUE_COLUMN = 5


@attrs.define(eq=False, slots=False)
class EntryEvents:
    """The events of one entry."""

    index: int
    time_ms: int
    events: EventBatch
    applier: Applier  # Resolves queue and type numbers to names.

    @cached_property
    def all_frames(self) -> list[bytes]:
        """The encoded frames of all events, for subscribers without a filter."""
        return encode_frames(self.rows(ALL_QUEUES, None))

    def rows(self, queues: QueueScope, event_filter: EventFilter | None, after_ordinal: int = -1) -> list[Row]:
        """Return the events in these queues that pass the filter and have an ordinal greater than ``after_ordinal``."""
        rows: list[Row] = []
        ordinal = 0
        for run in self.events.runs:
            names = self._names(run)
            if names[0] in queues and (event_filter is None or event_filter.matches(run.kind, *names)):
                for event_ordinal, (id, fence) in enumerate(zip(run.ids, _fences(run)), ordinal):  # noqa: B905  # begun together
                    if event_ordinal > after_ordinal:
                        rows.append([self.index, event_ordinal, run.kind, id, self.time_ms, *names, fence, run.extra])
            ordinal += len(run.ids)
        return rows

    def rows_by_task(self, task_ids: Set[bytes | None]) -> dict[bytes, list[Row]]:
        """Return the events of these tasks, by task ID."""
        rows_by_id: dict[bytes, list[Row]] = {}
        ordinal = 0
        for run in self.events.runs:
            if not task_ids.isdisjoint(run.ids):
                names = self._names(run)
                for event_ordinal, (id, fence) in enumerate(zip(run.ids, _fences(run)), ordinal):  # noqa: B905  # begun together
                    if id in task_ids:
                        row = [self.index, event_ordinal, run.kind, id, self.time_ms, *names, fence, run.extra]
                        rows_by_id.setdefault(id, []).append(row)
            ordinal += len(run.ids)
        return rows_by_id

    def _names(self, run: EventRun) -> tuple[str, str]:
        machine = self.applier.machine
        return machine.queue_name(run.queue), machine.type_name(run.type)


def _fences(run: EventRun) -> Any:
    """Return the fencing tokens of a run's events, or endless zeros if it has none."""
    return repeat(0) if run.fences is None else run.fences


def encode_frames(rows: list[Row]) -> list[bytes]:
    """Encode rows as frames of at most ``FRAME_EVENTS_MAX`` events."""
    return [cbor.dumps(rows[start : start + FRAME_EVENTS_MAX]) for start in range(0, len(rows), FRAME_EVENTS_MAX)]


@attrs.define(eq=False)
class Subscription:
    """One subscription of a client.

    Attributes:
        id: The task to follow, or None for all tasks.
        after: The ``[index, ordinal]`` up to which the client has all events. It may be ahead of this node.
    """

    requester: Requester
    rid: int
    id: bytes | None
    event_filter: EventFilter | None
    after: Row


Subscriptions = dict[tuple[Requester, int], Subscription]
FrameCache = dict[tuple[QueueScope, EventFilter | None], list[bytes]]
"""The encoded frames of one entry, by the subscriber's visible queues and filter."""


class EventStream:
    """Delivers events to subscriptions. Its length is the number of subscriptions."""

    def __init__(self, applier: Applier, run_job: Callable[[Iterator[None]], object]) -> None:
        """``run_job`` runs a generator in chunks (``ChunkedReplies.run_job``)."""
        self._applier = applier
        self._run_job = run_job
        self._index = 0  # The last entry that ``on_applied`` has received.
        self._replay_buffer: deque[EntryEvents] = deque()
        self._buffered_event_count = 0
        self._last_evicted: tuple[int, int] = (0, 0)  # (index, ordinal) of the newest event that cannot be replayed.
        self._unsent: deque[EntryEvents] = deque()
        self._is_sending = False
        self._subscriptions: Subscriptions = {}
        self._by_id: dict[bytes | None, Subscriptions] = {}  # By task ID. The key None means all tasks.
        self._counts: dict[Requester, int] = {}

    def start(self, applied_index: int) -> None:
        """Start the stream after ``applied_index``, with an empty replay buffer."""
        self._index = applied_index
        self._replay_buffer.clear()
        self._unsent.clear()
        self._buffered_event_count = 0
        self._last_evicted = (applied_index, ORDINAL_MAX if applied_index else 0)

    def on_state_replaced(self, applied_index: int) -> None:
        """Restart the stream after a snapshot, and end all subscriptions.

        Clients resubscribe and learn about the gap.
        """
        self.start(applied_index)
        for subscription in list(self._subscriptions.values()):
            self._end_subscription(subscription)

    def subscribe(
        self,
        requester: Requester,
        rid: int,
        id: bytes | None,
        after: list[int] | None,
        event_filter: EventFilter | None = None,
    ) -> bool:
        """Add a subscription, and return whether all events after ``after`` are still available.

        After sending the reply, call ``replay`` to send those events. ``after`` may come from another node and be ahead
        of this one.
        """
        self.unsubscribe(requester, rid)  # Replace any subscription with the same request ID.
        key = (requester, rid)
        subscription = Subscription(requester, rid, id, event_filter, after or self._current_position)
        self._subscriptions[key] = self._by_id.setdefault(id, {})[key] = subscription
        self._counts[requester] = self.count(requester) + 1
        requester.on_close[key] = lambda: self.unsubscribe(requester, rid)
        return after is None or (after[0], after[1]) >= self._last_evicted

    def count(self, requester: Requester) -> int:
        """Return a client's number of subscriptions."""
        return self._counts.get(requester, 0)

    def replay(self, requester: Requester, rid: int, after: list[int]) -> None:
        """Send a subscription the buffered events after ``after``."""
        key = (requester, rid)
        subscription = self._subscriptions[key]
        id = subscription.id
        for batch in self._replay_buffer:
            if key not in self._subscriptions:
                return  # The client's backlog grew too large. It was notified and will resume.
            if batch.index >= after[0]:
                self._send(subscription, batch, {}, None if id is None else batch.rows_by_task({id}).get(id, []))
        subscription.after = max(after, self._current_position)

    def unsubscribe(self, requester: Requester, rid: int) -> None:
        key = (requester, rid)
        requester.on_close.pop(key, None)
        subscription = self._subscriptions.pop(key, None)
        if subscription is None:
            return
        same_task = self._by_id[subscription.id]
        del same_task[key]
        if not same_task:
            del self._by_id[subscription.id]
        self._counts[requester] -= 1
        if not self._counts[requester]:
            del self._counts[requester]

    def on_applied(self, applied: ApplyResult) -> None:
        """Add an entry's events to the replay buffer, and start sending them to the subscribers."""
        self._index = applied.index
        if not applied.events:
            return
        batch = EntryEvents(applied.index, applied.time_ms, applied.events, self._applier)
        self._replay_buffer.append(batch)
        self._buffered_event_count += len(applied.events)
        while self._buffered_event_count > limits.EVENTS_REPLAY_MAX and len(self._replay_buffer) > 1:
            oldest = self._replay_buffer.popleft()
            self._buffered_event_count -= len(oldest.events)
            self._last_evicted = (oldest.index, len(oldest.events) - 1)
        if not self._subscriptions:
            return
        self._unsent.append(batch)
        if not self._is_sending:
            self._is_sending = True
            self._run_job(self._send_all())
        # Sending lags by more than the whole replay buffer. End all subscriptions, so that the backlog cannot grow.
        elif self._unsent[0].index < self._replay_buffer[0].index:
            self._unsent.clear()
            for subscription in list(self._subscriptions.values()):
                self._end_subscription(subscription)

    def __len__(self) -> int:
        return len(self._subscriptions)

    # ---- internals ---------------------------------------------------------------------------------

    @property
    def _current_position(self) -> Row:
        """The position after all events that were applied so far."""
        return [self._index, ORDINAL_MAX]

    def _send_all(self) -> Iterator[None]:
        """Send the events of each unsent log entry to the subscribers, yielding regularly so that other work can run.

        ``_by_id`` holds the subscriptions by task ID. Those under the key None follow all tasks and are served first.
        """
        while self._unsent:
            batch, cost = self._unsent[0], 0
            frame_cache: FrameCache = {}
            for subscription in list(self._by_id.get(None, {}).values()):
                cost += self._send(subscription, batch, frame_cache)
                if cost >= CHUNK_COST:
                    cost = 0
                    yield
            # Check whether there is any key besides None, which means that someone follows a single task.
            if len(self._by_id) > (None in self._by_id):
                for id, rows in batch.rows_by_task(self._by_id.keys()).items():
                    frame_cache = {}
                    for subscription in list(self._by_id.get(id, {}).values()):
                        cost += self._send(subscription, batch, frame_cache, rows)
                        if cost >= CHUNK_COST:
                            cost = 0
                            yield
            if self._unsent and self._unsent[0] is batch:  # Otherwise, all subscriptions were ended in the meantime.
                self._unsent.popleft()
        self._is_sending = False

    def _send(
        self, subscription: Subscription, batch: EntryEvents, frame_cache: FrameCache, rows: list[Row] | None = None
    ) -> int:
        """Send one log entry's events to one subscription, skipping those that it has already seen or filters out.

        ``rows`` are the events of the subscription's task, or None if it follows all tasks. ``frame_cache`` shares the
        encoded frames among subscribers with the same queues and filter. A subscriber with too much unread output is
        unsubscribed. Return an estimate of the work done, in the units of ``CHUNK_COST``.
        """
        index, ordinal = subscription.after
        if batch.index < index or (subscription.requester, subscription.rid) not in self._subscriptions:
            return 0
        queues, event_filter, cost = subscription.requester.principal.queues, subscription.event_filter, 1
        after_ordinal = ordinal if batch.index == index else -1
        frames = frame_cache.get((queues, event_filter)) if after_ordinal < 0 else None
        if frames is None:
            if rows is not None:
                rows = [
                    row
                    for row in rows
                    if row[ORDINAL_COLUMN] > after_ordinal
                    and row[QUEUE_COLUMN] in queues
                    and (event_filter is None or event_filter.matches_row(row))
                ]
            elif after_ordinal >= 0 or event_filter is not None or not queues.is_unrestricted:
                rows = batch.rows(queues, event_filter, after_ordinal)
            frames = batch.all_frames if rows is None else encode_frames(rows)
            cost += len(batch.events) // ROWS_PER_COST_UNIT
            if after_ordinal < 0:
                frame_cache[queues, event_filter] = frames
        if not frames:
            return cost
        if subscription.requester.unsent_bytes > SUBSCRIBER_OUT_BYTES_MAX:
            self._end_subscription(subscription)
            return cost
        for events in frames:
            subscription.requester.send_events(subscription.rid, events)
        return cost

    def _end_subscription(self, subscription: Subscription) -> None:
        """End a subscription with a final message. The client then resubscribes from its last position."""
        self.unsubscribe(subscription.requester, subscription.rid)
        subscription.requester.send(Event(subscription.rid, [], last=True))
