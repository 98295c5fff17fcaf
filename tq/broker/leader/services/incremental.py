"""Leader only: work of the log that goes in slices, an entry each, until there is none left.

What there is to do stands in the store; here is which command does the next slice of it. So any leader goes on with
what another one began.
"""

from __future__ import annotations

from collections.abc import Callable

from tq import limits
from tq.broker.core.periodic import Propose
from tq.errors import Backpressure, NotLeader, TqError
from tq.statemachine import key_values
from tq.statemachine.apply import StateMachine
from tq.statemachine.commands import FORMAT, Command, DependentsStep, JobStep, NotesExpire
from tq.statemachine.views import queries
from tq.statemachine.views.job_slices import slice_limit
from tq.store.txn import ReadTxn

COMMAND_BYTES = 32


class IncrementalService:
    """Proposes one at a time, and the next as soon as that is applied."""

    def __init__(
        self,
        following: Callable[[], Command | None],
        operations: int,
        propose: Propose,
        *,
        is_single_step: bool = False,
    ) -> None:
        """operations: tasks that a slice touches at most. is_one: one does it all."""
        self._next_command = following
        self._operations = operations
        self._propose = propose
        self._is_single_step = is_single_step
        self._is_in_flight = False

    def run_once(self) -> None:
        command = None if self._is_in_flight else self._next_command()
        if command is None:
            return
        try:
            self._propose(command, self._operations, COMMAND_BYTES, self._on_applied)
        except (Backpressure, NotLeader):
            return  # the next look tries again
        self._is_in_flight = True

    def _on_applied(self, answer: object, _index: int) -> None:
        self._is_in_flight = False
        if not self._is_single_step and not isinstance(answer, TqError):
            self.run_once()  # at once; others get their turn, because an entry holds all that waits


def next_job_step(txn: ReadTxn) -> JobStep | None:
    """Of a retry, purge or cancel of many tasks; the oldest first: slices of several would only slow each other."""
    unfinished = queries.list_unfinished_jobs(txn)
    return JobStep(unfinished[0], slice_limit(txn, unfinished[0])) if unfinished else None


def next_dependents_step(txn: ReadTxn) -> DependentsStep | None:
    """Tasks that wait for one with many behind it get to know what became of it. Never behind a bulk job."""
    return DependentsStep() if queries.has_workflow_work(txn) else None


def next_key_value_expiry(txn: ReadTxn, now_ms: int) -> NotesExpire | None:
    """now_ms: log time."""
    end_ms = key_values.next_expiry_ms(txn)
    return NotesExpire(limits.ADVANCE_SLICE_TASKS) if end_ms is not None and end_ms <= now_ms else None


def next_format_upgrade(
    machine: StateMachine, txn: ReadTxn, refusal: Callable[[int], TqError | None]
) -> DependentsStep | None:
    """The newest format of log entries from the start, where that takes nothing from anybody.

    What a new version can do better without being asked waits in an upgraded cluster for somebody who uses it, because
    that ends the way back to the older version. Two clusters need not wait: one that has had no task yet has nothing to
    go back to; and one that has workflows uses them, so their better rules hold as soon as all voters know them.

    Args:
        refusal: why no entry of a format may be written now (``Formats.refusal``).
    """
    if machine.format >= FORMAT or (any(machine.name_counts.values()) and not queries.has_workflows(txn)):
        return None
    return DependentsStep() if refusal(FORMAT) is None else None  # it wants that format, and hurts nobody
