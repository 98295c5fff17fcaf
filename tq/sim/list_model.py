"""A reference model for task listings, which derives each task's state at every index from log events alone."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from tq.model.enums import FINAL_STATES, STATE_GROUPS, EventKind, State

STATE_AFTER_EVENT: dict[int, State | None] = {
    EventKind.CREATED: State.PENDING,  # A SCHEDULED event follows if the task is delayed.
    EventKind.READY: State.PENDING,
    EventKind.SCHEDULED: State.SCHEDULED,
    EventKind.WAITING: State.WAITING,
    EventKind.STARTED: State.RUNNING,
    EventKind.COMPLETED: State.COMPLETED,
    EventKind.CANCELLED: State.CANCELLED,
    EventKind.EXPIRED: State.EXPIRED,
    EventKind.DEAD: State.DEAD,
    EventKind.SKIPPED: State.SKIPPED,
    EventKind.PURGED: None,
}
"""The task state after each event. Other events change nothing, or are followed by one of these in the same entry."""


class PageRequest(NamedTuple):
    """A request for one page of a task listing."""

    fields: dict[str, Any]  # The filter.
    limit: int
    after: bytes | None  # The last task ID of the previous page, or None for the first page.
    oldest_first: bool


class ListModel:
    """The state history of every task, used to validate list responses."""

    def __init__(self) -> None:
        self._queue_and_type: dict[bytes, tuple[str, str]] = {}
        self._states: dict[bytes, list[tuple[int, State | None]]] = {}  # (index, state) in log order

    def record_event(self, index: int, kind: int, id: bytes, queue: str, type_: str) -> None:
        """Record the next event in the log."""
        if kind in STATE_AFTER_EVENT:
            self._queue_and_type[id] = (queue, type_)
            self._states.setdefault(id, []).append((index, STATE_AFTER_EVENT[kind]))

    def check(self, index: int, request: PageRequest, ids: list[bytes], *, is_all: bool) -> None:
        """Assert that ``ids`` is the correct page of a task listing, given the task states at log entry ``index``.

        ``is_all`` is true if the response had no cursor, which means that this is the last page.
        """
        fields, limit, after, oldest_first = request
        states = _parse_states(fields.get("state"))
        expected = [id for id in sorted(self._states) if self._matches(id, index, states, fields)]
        query = f"the listing for {fields} at index {index}"
        if states is not None and states <= FINAL_STATES and "id_prefix" not in fields:
            # Finished tasks are listed by finish time. Events do not determine that order within one millisecond.
            assert len(set(ids)) == len(ids), f"{query} shows a task twice"
            assert set(ids) <= set(expected), f"{query} includes tasks that do not match"
            assert not is_all or after is not None or set(ids) == set(expected), f"{query} omits matching tasks"
            return
        if not oldest_first:
            expected.reverse()
        if after is not None:
            expected = [id for id in expected if (id > after if oldest_first else id < after)]
        assert ids == expected[: len(ids)], f"{query} differs from the log"
        assert not is_all or len(ids) == len(expected), f"{query} ends too early"
        assert is_all or len(ids) == limit, f"{query} has a cursor but is not a full page"

    def _matches(self, id: bytes, index: int, states: frozenset[State] | None, fields: dict[str, Any]) -> bool:
        state = self._state_at(id, index)
        queue, type_ = self._queue_and_type[id]
        return (
            state is not None
            and (states is None or state in states)
            and fields.get("queue", queue) == queue
            and fields.get("type", type_) == type_
            and id.hex().startswith(fields.get("id_prefix", ""))
        )

    def _state_at(self, id: bytes, index: int) -> State | None:
        """Return the task's state after log entry ``index``, or None if it did not exist then."""
        last = None
        for event_index, state in self._states[id]:
            if event_index > index:
                break
            last = state
        return last


def _parse_states(names: str | Iterable[str] | None) -> frozenset[State] | None:
    """Expand state and state group names to a set of states. Returns None if there is no state filter."""
    if names is None:
        return None
    states: set[State] = set()
    for name in [names] if isinstance(names, str) else names:
        states |= STATE_GROUPS[name] if name in STATE_GROUPS else {State[name.upper()]}
    return frozenset(states)
