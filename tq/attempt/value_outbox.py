"""One attempt's stored values on their way to the broker (``held_writes.py``)."""

from collections.abc import Callable
from itertools import count
from typing import Final

import attrs

from tq import limits
from tq.attempt.log_capture import LogCapture
from tq.errors import InvalidRequest, TqError
from tq.model.value_record import ValueWrite


@attrs.define(eq=False)
class ValueOutbox:
    """The writes of one attempt. Handlers add to ``unsent``, and everything else belongs to the worker's event loop.

    Attributes:
        unsent: The latest write of each name that is not queued for sending yet.
        is_watched: Whether the event loop will look at ``unsent`` without being woken.
        unacknowledged: The number of writes that are queued or in flight.
        callbacks: The functions to call when the values are stored, oldest first.
        sent_for: How many of those callbacks wait only for the unacknowledged writes.
        failure: The error of the first write that the broker rejected.
    """

    unsent: dict[str, ValueWrite] = attrs.Factory(dict)
    is_watched: bool = False
    unacknowledged: int = 0
    next_send_ms: int = 0
    callbacks: list[Callable[[TqError | None], None]] = attrs.Factory(list)
    sent_for: int = 0
    failure: TqError | None = None

    def acknowledge(self, error: TqError | None) -> None:
        self.unacknowledged -= 1
        self.failure = self.failure or error


def too_many_values(name: str | None = None, log: LogCapture | None = None) -> InvalidRequest:
    """Return the error for a value whose name would exceed a task's limit. ``log`` is the attempt's capture."""
    note = " Its stored log counts as one." if log is not None and log.is_stored else ""
    return InvalidRequest(
        f"cannot set {'another value' if name is None else f'the value {name!r}'}: the task already has "
        f"{limits.TASK_VALUES_MAX} values, which is the limit.{note} Combine related values into one "
        "dict or dataclass.",
        detail={"limit": limits.TASK_VALUES_MAX},
    )


write_numbers: Final = count(1)
"""The sequence numbers of writes. They increase over the life of the process, and therefore within each attempt."""
