"""Lets a Celery chord start from an outbox, without a broker.

Celery stores a chord's member list and size in the result backend before it sends the last member. In an outbox these
travel in the last member's message instead, and the worker stores them before it counts that member. They are therefore
present when the count is complete, however long the rows have waited.
"""

from __future__ import annotations

from typing import Any, Final
from weakref import WeakValueDictionary

_CHORD_STATE_KEY: Final = "tq_chord"
"""The key in the chord's body, which every member's message contains."""


class OutboxChords:
    """The chords that one thread is currently writing to an outbox."""

    def __init__(self) -> None:
        self._open: WeakValueDictionary[str, Any] = WeakValueDictionary()

    def begin(self, group_id: str, body: Any, members: Any) -> None:
        """Start tracking a chord that is being written to an outbox. Its size is not known yet.

        ``body`` is the chord's final task, and each member's message gets a shallow copy of it. An empty list is added
        to the body now, so that all copies share that list. ``set_size`` later fills it.
        """
        body[_CHORD_STATE_KEY] = []
        body.tq_members = members  # An attribute of the body is not serialized with it, unlike its items.
        self._open[group_id] = body

    def set_size(self, group_id: str, size: int) -> tuple[int, Any] | None:
        """Make the remaining messages of a chord carry its size and member list, and return both.

        The list that ``begin`` added to the chord's body is filled in place, because the members' copies of the body
        share it. Returns None if the chord is not being written to an outbox.
        """
        body = self._open.get(group_id)
        if body is None or _CHORD_STATE_KEY not in body:
            return None
        body[_CHORD_STATE_KEY][:] = [size, body.tq_members]
        return get_state(body)


def clear_state(body: Any) -> None:
    """Remove the state of an earlier call from a frozen ``body`` that is now sent directly."""
    body.pop(_CHORD_STATE_KEY, None)


def get_state(body: Any) -> tuple[int, Any] | None:
    """Return the chord's size and serialized members if this member's message carries them."""
    state = body.get(_CHORD_STATE_KEY) if body else None
    return (state[0], state[1]) if state else None
