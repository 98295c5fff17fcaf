"""The record of all applied events, against which subscriptions and listings are checked."""

from typing import Any

from tq.broker.broker import Broker
from tq.model.enums import EventKind
from tq.sim.list_model import ListModel
from tq.statemachine.results import ApplyResult


class EventLog:
    """All events that any node has applied, in log order."""

    def __init__(self) -> None:
        # The (kind, task ID) of each event by event ID. An event ID is a log index and a position in that log entry.
        self._events: dict[tuple[int, int], tuple[Any, ...]] = {}
        # The ID of the event that precedes each event.
        self._previous_ids: dict[tuple[int, int], tuple[int, int] | None] = {}
        self._last_id: tuple[int, int] | None = None  # The ID of the latest event.
        # The state history of every task, against which task listings are checked.
        self.list_model = ListModel()

    def watch(self, broker: Broker) -> None:
        """Record the events that ``broker`` applies, and check that a reapplied entry produces the same ones."""
        forward = broker.replica.events.on_applied

        def on_applied(entry: ApplyResult) -> None:
            for ordinal, event in enumerate(entry.events):
                kind, id, queue, type_ = event[:4]
                key, row = (entry.index, ordinal), (kind, id)
                if key in self._events:
                    assert self._events[key] == row, f"event {key} differs when its entry is applied again"
                    continue
                assert self._last_id is None or key > self._last_id
                self._events[key] = row
                machine = broker.replica.applier.machine
                self.list_model.record_event(entry.index, kind, id, machine.queue_name(queue), machine.type_name(type_))
                self._previous_ids[key] = self._last_id
                self._last_id = key
            forward(entry)

        broker.replica.events.on_applied = on_applied  # type: ignore[method-assign, assignment]

    def task_ids(self, kind: EventKind) -> set[bytes]:
        """Return the IDs of the tasks that had an event of this kind."""
        return {id for event_kind, id in self._events.values() if event_kind == kind}

    def check(self, row: list[Any], previous_id: tuple[int, int] | None) -> None:
        """Assert that a received event matches the log, and directly follows ``previous_id`` unless that is None."""
        index, ordinal, kind, task_id, *_ = row
        event_id = (index, ordinal)
        assert self._events[event_id] == (kind, task_id), f"event {event_id} differs from the event in the log"
        assert previous_id is None or self._previous_ids[event_id] == previous_id, (
            f"event {event_id} followed {previous_id}, so the events between them are missing"
        )
