"""What a task's declaration decides about its step history."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple


class HistoryRule(NamedTuple):
    """The rule of one declared function. A history that has already begun keeps the rule that it has stored.

    Attributes:
        is_durable: Whether the function is an ``@app.durable_task``.
        may_wait: Whether the function may be suspended, and replayed when it resumes.
        wait_for_cleanup: Whether the task finishes only after its compensations.
        pause_on: Pauses the task if an error matches (see ``StepLog.pause_at_error``).
    """

    is_durable: bool = False
    may_wait: bool = True
    wait_for_cleanup: bool = True
    pause_on: Callable[..., bool] | None = None


LOW_LEVEL_RULE: Final = HistoryRule()
"""The rule of a handler that belongs to no app."""
