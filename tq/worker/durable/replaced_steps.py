"""Detects that a retry has called another step instead of the one that failed.

A failed step may have had an effect, as when a payment's response times out. If a deploy changes its name or arguments,
the retry has a new ``step_id``, and an idempotency key no longer prevents a second payment. The task does not pause,
because correcting the arguments of a failed step is also the ordinary way to repair a task.
"""

from __future__ import annotations

from collections.abc import Mapping

from tq.model.step_record import StepRecord
from tq.worker.durable.matching import Call


class ReplacedSteps:
    """Compares the calls of a retry's first run with the failed steps, whose first records are in ``failed``."""

    def __init__(self, failed: Mapping[bytes, StepRecord]) -> None:
        self._uncalled = dict(failed)
        self._ignored_names: set[str] = set()
        self._new_names: set[str] = set()
        self._new_successors: dict[bytes, str] = {}  # The name of a new step, by the key of the step before it.

    def ignore(self, name: str) -> None:
        """Do not report the failed steps with this name, whose arguments are expected to change."""
        self._ignored_names.add(name)

    def note_call(self, call: Call) -> None:
        """Note a call that has been looked up in the history."""
        is_retried = self._uncalled.pop(call.key, None) is not None
        if self._uncalled and call.is_step and call.entry is None and not is_retried:
            self._new_names.add(call.name)
            self._new_successors.setdefault(call.after, call.name)

    def find(self) -> dict[str, str]:
        """Return the name of each failed step that was not called again, with that of the new step in its place.

        Call this when the run has ended. Until then, the failed call may still follow the new one.
        """
        return {
            record.name: record.name if record.name in self._new_names else self._new_successors[record.after]
            for record in self._uncalled.values()
            if record.name not in self._ignored_names
            if record.name in self._new_names or record.after in self._new_successors
        }
