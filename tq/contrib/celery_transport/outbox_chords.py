"""Lets a Celery chord be written to a transactional outbox, a database table whose rows are sent to the broker later.

A chord is a group of tasks (its members) and a final task (its body). Celery normally stores the chord's member list
and size in the result backend before it sends the last member. With an outbox, the last member's message carries them
instead, and the worker stores them before it counts that member. They are therefore present when the count is complete,
however long the rows have waited.
"""

from typing import Any, Final
from weakref import WeakValueDictionary

_CHORD_STATE_KEY: Final = "tq_chord"
"""The key in the chord's body, which every member's message contains."""


class OutboxChords:
    """The chords that one thread is currently writing to an outbox."""

    def __init__(self) -> None:
        # Each chord's final task, by group ID. An entry disappears when nothing else refers to that task.
        self._open: WeakValueDictionary[str, Any] = WeakValueDictionary()

    def begin(self, group_id: str, body: Any, members: Any) -> None:
        """Prepare a chord so that its size can be added to its messages later, when Celery has counted the members.

        ``body`` is the chord's final task, and each member's message gets a shallow copy of it. An empty list is added
        to the body now, so that all copies share that list. ``set_size`` later fills the list with the size and
        ``members``.
        """
        body[_CHORD_STATE_KEY] = []
        body.tq_members = members  # An attribute of the body is not serialized with it, unlike its items.
        self._open[group_id] = body

    def set_size(self, group_id: str, size: int) -> tuple[int, Any] | None:
        """Add a chord's size and member list to its messages that are not written yet, and return both values.

        Return None if the chord is not being written to an outbox.
        """
        body = self._open.get(group_id)
        if body is None or _CHORD_STATE_KEY not in body:
            return None
        body[_CHORD_STATE_KEY][:] = [size, body.tq_members]
        return get_state(body)


def clear_state(body: Any) -> None:
    """Remove the chord size and member list that an earlier write to an outbox left in ``body``.

    An application can reuse the same signature for a chord that is sent without an outbox.
    """
    body.pop(_CHORD_STATE_KEY, None)


def get_state(body: Any) -> tuple[int, Any] | None:
    """Return the chord size and the serialized member list that a message carries, or None if it carries neither."""
    state = body.get(_CHORD_STATE_KEY) if body else None
    return (state[0], state[1]) if state else None
