"""The record of all applied events, against which subscriptions and listings are checked."""

from __future__ import annotations

from typing import Any

from tq.broker.broker import Broker
from tq.sim.list_model import ListModel
from tq.statemachine.results import ApplyResult


class EventLog:
    """All events that any node has applied, in log order."""

    def __init__(self) -> None:
        self._rows: dict[tuple[int, int], tuple[Any, ...]] = {}
        self._before: dict[tuple[int, int], tuple[int, int] | None] = {}
        self._last: tuple[int, int] | None = None
        self.list_model = ListModel()

    def watch(self, broker: Broker) -> None:
        """Record the events that ``broker`` applies, and check that a reapplied entry produces the same ones."""
        forward = broker.replica.events.on_applied

        def on_applied(entry: ApplyResult) -> None:
            """Record each new event of an applied entry together with its predecessor, and check events that were seen
            before.
            """
            for ordinal, event in enumerate(entry.events):
                kind, id, queue, type_ = event[:4]
                key, row = (entry.index, ordinal), (kind, id)
                if key in self._rows:
                    assert self._rows[key] == row, f"event {key} differs when its entry is applied again"
                    continue
                assert self._last is None or key > self._last
                self._rows[key] = row
                machine = broker.replica.applier.machine
                self.list_model.record_event(entry.index, kind, id, machine.queue_name(queue), machine.type_name(type_))
                self._before[key] = self._last
                self._last = key
            forward(entry)

        broker.replica.events.on_applied = on_applied  # type: ignore[method-assign, assignment]

    def check(self, row: list[Any], after: tuple[int, int] | None) -> None:
        """Assert that a received event matches the log, and that it directly follows ``after`` unless that is None."""
        key = (row[0], row[1])
        assert self._rows[key] == (row[2], row[3]), f"event {key} differs from the event in the log"
        assert after is None or self._before[key] == after, (
            f"event {key} followed {after}, so the events between them are missing"
        )
