"""The event stream: sends applied events to subscribers in order, and keeps a bounded buffer for those that reconnect.

An event's ID is ``(index, ordinal)``. It is the same on every node, so a subscriber can resume on another one. A
subscriber that does not read gets a final message with ``last`` set, so nothing is buffered for it indefinitely.

The work per entry is proportional to what must be sent. Subscribers to a single task are looked up by its ID, and
frames are encoded once for all subscribers with the same filter. Thousands of subscribers are served in chunks, one
entry after another.
"""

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
from tq.statemachine.results import GROUP_EVENTS, ApplyResult
from tq.statemachine.tasks import tombstones
from tq.statemachine.views import queries

SUBSCRIBER_OUT_BYTES_MAX = 4 * limits.MIB
FRAME_EVENTS_MAX = 500
CONNECTION_SUBSCRIPTIONS_MAX = 64
ORDINAL_MAX = 1 << 32  # Greater than the ordinal of any event.
CHUNK_COST: Final = 100  # The work per chunk, where one unit is sending to one subscriber.
ROWS_PER_COST_UNIT: Final = 10  # Building this many rows costs one unit.

Row = list[Any]
"""An event: ``[index, ordinal, kind, id, time_ms, queue, type, fence, extra]``."""
ORDINAL_COLUMN = 1
KIND_COLUMN = 2
ID_COLUMN = 3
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
        """Return the entry's events that are in these queues, pass the filter, and come after position
        ``after_ordinal``.

        An event's ordinal is its position among the entry's events. Consecutive events that differ only in their task
        and fencing token are stored together as a run.
        """
        rows: list[Row] = []
        first_ordinal = 0
        for run in self.events.runs:
            queue_name, _type_name = names = self._names(run)
            is_visible = queue_name in queues
            if (is_visible or run.kind in GROUP_EVENTS) and (
                event_filter is None or event_filter.matches(run.kind, *names)
            ):
                for event_ordinal, (id, fence) in enumerate(zip(run.ids, _fences(run), strict=False), first_ordinal):
                    if event_ordinal > after_ordinal and (is_visible or self._is_group_within(id, queues)):
                        rows.append([self.index, event_ordinal, run.kind, id, self.time_ms, *names, fence, run.extra])
            first_ordinal += len(run.ids)
        return rows

    def rows_by_task(self, task_ids: Set[bytes | None]) -> dict[bytes, list[Row]]:
        """Return the entry's events for these tasks, by task ID.

        An event's ordinal is its position among the entry's events. Consecutive events that differ only in their task
        and fencing token are stored together as a run.
        """
        rows_by_id: dict[bytes, list[Row]] = {}
        first_ordinal = 0
        for run in self.events.runs:
            if not task_ids.isdisjoint(run.ids):
                names = self._names(run)
                for event_ordinal, (id, fence) in enumerate(zip(run.ids, _fences(run), strict=False), first_ordinal):
                    if id in task_ids:
                        row = [self.index, event_ordinal, run.kind, id, self.time_ms, *names, fence, run.extra]
                        rows_by_id.setdefault(id, []).append(row)
            first_ordinal += len(run.ids)
        return rows_by_id

    def is_row_within(self, row: Row, queues: QueueScope) -> bool:
        if row[QUEUE_COLUMN] in queues:
            return True
        return row[KIND_COLUMN] in GROUP_EVENTS and self._is_group_within(row[ID_COLUMN], queues)

    def _is_group_within(self, id: bytes, queues: QueueScope) -> bool:
        """Return whether a group has members, and all are in these queues. A group's events name no queue."""
        txn = self.applier.txn
        used = queries.queues_of(txn, id) or tombstones.queues_of(txn, id) or ()
        return bool(used) and not queues.find_hidden(used)

    def _names(self, run: EventRun) -> tuple[str, str]:
        machine = self.applier.machine
        return machine.queue_name(run.queue), machine.type_name(run.type)


def _fences(run: EventRun) -> Any:
    """Return the fencing tokens of a series of similar events (a *run*), or endless zeros if it stores none."""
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
        """``run_job`` runs a generator to its end, and lets the broker do other work at each ``yield``."""
        self._applier = applier
        self._run_job = run_job
        self._index = 0  # The last entry that ``on_applied`` has received.
        self._replay_buffer: deque[EntryEvents] = deque()
        self._buffered_event_count = 0
        # The newest event that can no longer be replayed, as (log index, position among the entry's events).
        self._newest_lost_event: tuple[int, int] = (0, 0)
        self._unsent: deque[EntryEvents] = deque()  # The entries whose events have not reached all subscribers.
        self._is_sending = False
        self._subscriptions: Subscriptions = {}  # By client and request ID.
        self._by_task_id: dict[bytes | None, Subscriptions] = {}  # By task ID. The key None means all tasks.
        self._count_by_client: dict[Requester, int] = {}  # The number of subscriptions of each client.

    def start(self, applied_index: int) -> None:
        """Reset the stream, so that its first events will come from the log entry after ``applied_index``."""
        self._index = applied_index
        self._replay_buffer.clear()
        self._unsent.clear()
        self._buffered_event_count = 0
        # The buffer is now empty, so the events of all entries up to ``applied_index`` cannot be resent to clients that
        # reconnect. If no entry has been applied, there are no such events.
        self._newest_lost_event = (applied_index, ORDINAL_MAX) if applied_index else (0, 0)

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
        """Add a subscription to the events of task ``id``, or of all tasks if it is None.

        ``after`` is the last event that the client has, as ``[log index, position in that entry]``. It may come from
        another node and be ahead of this one. Return whether all later events are still available. After sending the
        reply, call ``replay`` to send them.
        """
        self.unsubscribe(requester, rid)  # Replace any subscription with the same request ID.
        key = (requester, rid)
        subscription = Subscription(requester, rid, id, event_filter, after or self._current_position)
        self._subscriptions[key] = self._by_task_id.setdefault(id, {})[key] = subscription
        self._count_by_client[requester] = self.count(requester) + 1
        requester.on_close[key] = lambda: self.unsubscribe(requester, rid)
        return after is None or tuple(after) >= self._newest_lost_event

    @property
    def sent_index(self) -> int:
        """The log index up to which all events have been sent to all subscribers."""
        return self._unsent[0].index - 1 if self._unsent else self._index

    def count(self, requester: Requester) -> int:
        """Return a client's number of subscriptions."""
        return self._count_by_client.get(requester, 0)

    def replay(self, requester: Requester, rid: int, after: list[int]) -> None:
        """Send a subscriber that has reconnected the buffered events that it missed.

        ``requester`` and the request ID ``rid`` identify the subscription. ``after`` is the last event that the client
        has, as ``[log index, position among that entry's events]``.
        """
        key = (requester, rid)
        subscription = self._subscriptions[key]
        task_id = subscription.id
        after_index, _after_ordinal = after
        for batch in self._replay_buffer:
            if key not in self._subscriptions:
                return  # The client's backlog grew too large. It was notified and will resume.
            if batch.index >= after_index:
                task_rows = None if task_id is None else batch.rows_by_task({task_id}).get(task_id, [])
                self._send(subscription, batch, frame_cache={}, rows=task_rows)
        # Live delivery must continue after the events that were just sent. ``after`` can be even later, if the client
        # was previously connected to a node that is ahead of this one.
        subscription.after = max(after, self._current_position)

    def unsubscribe(self, requester: Requester, rid: int) -> None:
        """Remove the subscription that a client opened with request ID ``rid`` from all indexes, if it still exists."""
        key = (requester, rid)
        requester.on_close.pop(key, None)
        subscription = self._subscriptions.pop(key, None)
        if subscription is None:
            return
        same_task = self._by_task_id[subscription.id]
        del same_task[key]
        if not same_task:
            del self._by_task_id[subscription.id]
        self._count_by_client[requester] -= 1
        if not self._count_by_client[requester]:
            del self._count_by_client[requester]

    def on_applied(self, applied: ApplyResult) -> None:
        """Add an entry's events to the replay buffer, and start sending them to the subscribers."""
        self._index = applied.index
        if not (event_count := len(applied.events)):
            return
        batch = EntryEvents(applied.index, applied.time_ms, applied.events, self._applier)
        self._replay_buffer.append(batch)
        self._buffered_event_count += event_count
        while self._buffered_event_count > limits.EVENTS_REPLAY_MAX and len(self._replay_buffer) > 1:
            oldest = self._replay_buffer.popleft()
            self._buffered_event_count -= len(oldest.events)
            self._newest_lost_event = (oldest.index, len(oldest.events) - 1)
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
        """The position after all events that were applied so far, as ``[log index, position within that entry]``."""
        return [self._index, ORDINAL_MAX]

    def _send_all(self) -> Iterator[None]:
        """Send the events of each unsent log entry to the subscribers, yielding regularly so that other work can run.

        Subscriptions to all tasks, which are stored under the task ID None, are served first. ``frame_cache`` lets
        subscribers with the same filter share the encoded events.
        """
        while self._unsent:
            batch, work_since_yield = self._unsent[0], 0
            frame_cache: FrameCache = {}
            for subscription in list(self._by_task_id.get(None, {}).values()):
                work_since_yield += self._send(subscription, batch, frame_cache)
                if work_since_yield >= CHUNK_COST:
                    work_since_yield = 0
                    yield
            followed_task_count = len(self._by_task_id) - (1 if None in self._by_task_id else 0)
            if followed_task_count:
                for id, rows in batch.rows_by_task(self._by_task_id.keys()).items():
                    frame_cache = {}
                    for subscription in list(self._by_task_id.get(id, {}).values()):
                        work_since_yield += self._send(subscription, batch, frame_cache, rows)
                        if work_since_yield >= CHUNK_COST:
                            work_since_yield = 0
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
        unsubscribed. Return an estimate of the work done, where one unit is the cost of sending to one subscriber.
        """
        # The last event that the subscriber has: its log index, and its position (ordinal) within that entry.
        index, ordinal = subscription.after
        if batch.index < index or (subscription.requester, subscription.rid) not in self._subscriptions:
            return 0
        queues, event_filter, cost = subscription.requester.principal.queues, subscription.event_filter, 1
        # A subscriber that resumes within this entry needs only part of it, so it cannot share frames with others. For
        # any other subscriber, -1 selects all of the entry's events.
        after_ordinal = ordinal if batch.index == index else -1
        frames = frame_cache.get((queues, event_filter)) if after_ordinal < 0 else None
        if frames is None:
            if rows is not None:
                rows = [
                    row
                    for row in rows
                    if row[ORDINAL_COLUMN] > after_ordinal
                    and batch.is_row_within(row, queues)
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
