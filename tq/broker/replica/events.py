"""The event stream: what was applied, in order, to whoever listens; with a bounded memory for those who return.

An event's id is (index, ordinal): equal on every node, so a subscriber may go on at another one. A subscriber
that does not read is told so with ``last`` and cut off; nothing is buffered for it without end.

What an entry costs here is what there is to tell: who follows one task is found by its id, and what goes to several who
want the same is encoded once. Thousands are told in pieces, one entry after the other.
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
from tq.statemachine.event_batch import EventBatch as EventRuns
from tq.statemachine.event_batch import EventRun
from tq.statemachine.results import ApplyResult

SUBSCRIBER_OUT_BYTES_MAX = 4 * limits.MIB
FRAME_EVENTS_MAX = 500
CONNECTION_SUBSCRIPTIONS_MAX = 64
ORDINAL_MAX = 1 << 32  # above that of any event
CHUNK_COST: Final = 100  # subscribers that are told, or what takes as long, before others have their turn
ROWS_PER_COST_UNIT: Final = 10  # rows that take as long to make

Row = list[Any]
"""[index, ordinal, kind, id, time_ms, queue, type, fence, extra]"""
QUEUE_COLUMN = 5


@attrs.define(eq=False, slots=False)
class EventBatch:
    """The events of one entry."""

    index: int
    time_ms: int
    events: EventRuns
    applier: Applier  # knows the names

    @cached_property
    def all_frames(self) -> list[bytes]:
        """All of them, as they are sent."""
        return encode_frames(self.rows(ALL_QUEUES, None))

    def rows(self, queues: QueueScope, only: EventFilter | None, behind: int = -1) -> list[Row]:
        """behind: this ordinal."""
        found: list[Row] = []
        ordinal = 0
        for run in self.events.runs:
            names = self._names(run)
            if names[0] in queues and (only is None or only.matches(run.kind, *names)):
                for place, (id, fence) in enumerate(zip(run.ids, _fences(run)), ordinal):  # noqa: B905  # begun together
                    if place > behind:
                        found.append([self.index, place, run.kind, id, self.time_ms, *names, fence, run.extra])
            ordinal += len(run.ids)
        return found

    def rows_by_task(self, followed: Set[bytes | None]) -> dict[bytes, list[Row]]:
        """Those of these tasks."""
        found: dict[bytes, list[Row]] = {}
        ordinal = 0
        for run in self.events.runs:
            if not followed.isdisjoint(run.ids):
                names = self._names(run)
                for place, (id, fence) in enumerate(zip(run.ids, _fences(run)), ordinal):  # noqa: B905  # begun together
                    if id in followed:
                        row = [self.index, place, run.kind, id, self.time_ms, *names, fence, run.extra]
                        found.setdefault(id, []).append(row)
            ordinal += len(run.ids)
        return found

    def _names(self, run: EventRun) -> tuple[str, str]:
        machine = self.applier.machine
        return machine.queue_name(run.queue), machine.type_name(run.type)


def _fences(run: EventRun) -> Any:
    return repeat(0) if run.fences is None else run.fences


def encode_frames(rows: list[Row]) -> list[bytes]:
    """As many as go into one frame together."""
    return [cbor.dumps(rows[start : start + FRAME_EVENTS_MAX]) for start in range(0, len(rows), FRAME_EVENTS_MAX)]


@attrs.define(eq=False)
class Subscription:
    """after: it has had what is up to here, which this node may not have applied yet."""

    requester: Requester
    rid: int
    id: bytes | None
    event_filter: EventFilter | None
    after: Row


Subscriptions = dict[tuple[Requester, int], Subscription]
FrameCache = dict[tuple[QueueScope, EventFilter | None], list[bytes]]
"""Frames of one entry, by what a subscriber may see and wants."""


class EventStream:
    def __init__(self, applier: Applier, work: Callable[[Iterator[None]], object]) -> None:
        """work: does it in pieces."""
        self._applier = applier
        self._run_job = work
        self._index = 0  # of the last entry that was passed on
        self._replay_buffer: deque[EventBatch] = deque()
        self._buffered_event_count = 0
        self._last_evicted: tuple[int, int] = (0, 0)  # (index, ordinal) of the last event that is not in the memory
        self._unsent: deque[EventBatch] = deque()
        self._is_sending = False
        self._subscriptions: Subscriptions = {}
        self._by_id: dict[bytes | None, Subscriptions] = {}  # of one task, or of all: None
        self._counts: dict[Requester, int] = {}

    def start(self, applied_index: int) -> None:
        """Nothing is remembered of what was applied before."""
        self._index = applied_index
        self._replay_buffer.clear()
        self._unsent.clear()
        self._buffered_event_count = 0
        self._last_evicted = (applied_index, ORDINAL_MAX if applied_index else 0)

    def on_state_replaced(self, applied_index: int) -> None:
        """What happened up to there was not seen here. Who listens comes again from
        where it is, and is told of the gap."""
        self.start(applied_index)
        for subscription in list(self._subscriptions.values()):
            self._end_subscription(subscription)

    def subscribe(
        self, asker: Requester, rid: int, id: bytes | None, after: list[int] | None, only: EventFilter | None = None
    ) -> bool:
        """Returns whether all events behind ``after`` are still known. ``replay`` sends them, behind the reply.
        ``after`` may lie ahead of this node: it is of another one."""
        self.unsubscribe(asker, rid)  # one that had this number
        key = (asker, rid)
        subscription = Subscription(asker, rid, id, only, after or self._current_position)
        self._subscriptions[key] = self._by_id.setdefault(id, {})[key] = subscription
        self._counts[asker] = self.count(asker) + 1
        asker.on_close[key] = lambda: self.unsubscribe(asker, rid)
        return after is None or (after[0], after[1]) >= self._last_evicted

    def count(self, asker: Requester) -> int:
        return self._counts.get(asker, 0)

    def replay(self, asker: Requester, rid: int, after: list[int]) -> None:
        key = (asker, rid)
        subscription = self._subscriptions[key]
        id = subscription.id
        for batch in self._replay_buffer:
            if key not in self._subscriptions:
                return  # it was more than may stand unread; the subscriber was told and goes on from there
            if batch.index >= after[0]:
                self._send(subscription, batch, {}, None if id is None else batch.rows_by_task({id}).get(id, []))
        subscription.after = max(after, self._current_position)

    def unsubscribe(self, asker: Requester, rid: int) -> None:
        key = (asker, rid)
        asker.on_close.pop(key, None)
        subscription = self._subscriptions.pop(key, None)
        if subscription is None:
            return
        alike = self._by_id[subscription.id]
        del alike[key]
        if not alike:
            del self._by_id[subscription.id]
        self._counts[asker] -= 1
        if not self._counts[asker]:
            del self._counts[asker]

    def on_applied(self, applied: ApplyResult) -> None:
        self._index = applied.index
        if not applied.events:
            return
        batch = EventBatch(applied.index, applied.time_ms, applied.events, self._applier)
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
        elif self._unsent[0].index < self._replay_buffer[0].index:  # they come faster than they can be told
            self._unsent.clear()
            for subscription in list(self._subscriptions.values()):
                self._end_subscription(subscription)

    def __len__(self) -> int:
        return len(self._subscriptions)

    # ---- inside ------------------------------------------------------------------------------------

    @property
    def _current_position(self) -> Row:
        return [self._index, ORDINAL_MAX]

    def _send_all(self) -> Iterator[None]:
        while self._unsent:
            batch, cost = self._unsent[0], 0
            made: FrameCache = {}
            for subscription in list(self._by_id.get(None, {}).values()):
                cost += self._send(subscription, batch, made)
                if cost >= CHUNK_COST:
                    cost = 0
                    yield
            if len(self._by_id) > (None in self._by_id):
                for id, rows in batch.rows_by_task(self._by_id.keys()).items():
                    made = {}
                    for subscription in list(self._by_id.get(id, {}).values()):
                        cost += self._send(subscription, batch, made, rows)
                        if cost >= CHUNK_COST:
                            cost = 0
                            yield
            if self._unsent and self._unsent[0] is batch:  # else they have all been sent away meanwhile
                self._unsent.popleft()
        self._is_sending = False

    def _send(
        self, subscription: Subscription, batch: EventBatch, made: FrameCache, rows: list[Row] | None = None
    ) -> int:
        """rows: of its task; None: it listens to all. Returns what it cost, see PIECE_COST."""
        index, ordinal = subscription.after
        if batch.index < index or (subscription.requester, subscription.rid) not in self._subscriptions:
            return 0
        queues, only, cost = subscription.requester.principal.queues, subscription.event_filter, 1
        behind = ordinal if batch.index == index else -1
        frames = made.get((queues, only)) if behind < 0 else None
        if frames is None:
            if rows is not None:
                rows = [
                    row
                    for row in rows
                    if row[1] > behind and row[QUEUE_COLUMN] in queues and (only is None or only.matches_row(row))
                ]
            elif behind >= 0 or only is not None or not queues.is_unrestricted:
                rows = batch.rows(queues, only, behind)
            frames = batch.all_frames if rows is None else encode_frames(rows)
            cost += len(batch.events) // ROWS_PER_COST_UNIT
            if behind < 0:
                made[queues, only] = frames
        if not frames:
            return cost
        if subscription.requester.unsent_bytes > SUBSCRIBER_OUT_BYTES_MAX:
            self._end_subscription(subscription)
            return cost
        for events in frames:
            subscription.requester.send_events(subscription.rid, events)
        return cost

    def _end_subscription(self, subscription: Subscription) -> None:
        """It comes again from where it is."""
        self.unsubscribe(subscription.requester, subscription.rid)
        subscription.requester.send(Event(subscription.rid, [], last=True))
