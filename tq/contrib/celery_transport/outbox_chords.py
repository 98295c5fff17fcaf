"""Lets a Celery chord start from an outbox, without a broker.

Celery stores a chord's member list and size in the result backend before it sends the last member. In an outbox these
travel in the last member's message instead, and the worker stores them before it counts that member. They are therefore
present when the count is complete, however long the rows have waited.
"""

from __future__ import annotations

from typing import Any, Final
from weakref import WeakValueDictionary

_KEY: Final = "tq_chord"
"""The key in the chord's body, which every member's message contains."""


class OutboxChords:
    """The chords that one thread is currently writing to an outbox."""

    def __init__(self) -> None:
        self._open: WeakValueDictionary[str, Any] = WeakValueDictionary()

    def begin(self, group_id: str, body: Any, members: Any) -> None:
        """Start tracking a chord that is being written to an outbox, before its size is known.

        An empty list is added to the chord's ``body``. Each member's copy of the body shares that list, so ``set_size``
        can later fill it with the size and the ``members``.
        """
        body[_KEY] = []
        body.tq_members = members
        self._open[group_id] = body

    def set_size(self, group_id: str, size: int) -> tuple[int, Any] | None:
        """Add a chord's size and member list to the member messages that are sent from now on, and return both.

        Returns None if ``begin`` was not called for this chord, which means that it is not being written to an outbox.
        """
        body = self._open.get(group_id)
        if body is None or _KEY not in body:
            return None
        body[_KEY][:] = [size, body.tq_members]
        return get_state(body)


def clear_state(body: Any) -> None:
    """Remove the state of an earlier call from a frozen ``body`` that is now sent directly."""
    body.pop(_KEY, None)


def get_state(body: Any) -> tuple[int, Any] | None:
    """Return the chord's size and serialized members if this member's message carries them."""
    state = body.get(_KEY) if body else None
    return (state[0], state[1]) if state else None
