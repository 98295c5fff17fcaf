"""The leader's service for long operations that the state machine performs in slices, one per log entry.

The remaining work is recorded in the store. The ``next_*`` functions return the command for the next slice, so any
leader can continue what another one started.
"""

from collections.abc import Callable

from tq import limits
from tq.broker.cluster.format_gate import FormatGate
from tq.broker.core.periodic import Propose
from tq.errors import Backpressure, NotLeader, TqError
from tq.statemachine import format_version, key_values
from tq.statemachine.apply import StateMachine
from tq.statemachine.commands import Command, DependentsStep, FormatUpgrade, JobStep, KeyValuesExpire
from tq.statemachine.views import queries
from tq.statemachine.views.job_views import slice_limit
from tq.store.txn import ReadTxn

COMMAND_BYTES = 32


class IncrementalService:
    """Proposes one slice at a time, and the next one as soon as the previous one is applied."""

    def __init__(
        self,
        next_command: Callable[[], Command | None],
        operations: int,
        propose: Propose,
        *,
        is_single_step: bool = False,
    ) -> None:
        """Create a service that performs one kind of long operation in slices.

        Args:
            next_command: Returns the command for the next slice, or None if no work remains.
            operations: The maximum number of tasks that a slice changes.
            is_single_step: Whether one command completes the work, so that no further one is proposed when it is
                applied.
        """
        self._next_command = next_command
        self._operations = operations
        self._propose = propose
        self._is_single_step = is_single_step
        self._is_in_flight = False

    def run_once(self) -> None:
        """Propose the next slice of work, unless one is already in flight or no work remains."""
        command = None if self._is_in_flight else self._next_command()
        if command is None:
            return
        try:
            self._propose(command, self._operations, COMMAND_BYTES, self._on_applied)
        except Backpressure, NotLeader:
            return  # The next tick tries again.
        self._is_in_flight = True

    def _on_applied(self, result: object, _index: int) -> None:
        self._is_in_flight = False
        if not self._is_single_step and not isinstance(result, TqError):
            self.run_once()  # Clients' commands are not delayed, because they join the same log entry.


def next_job_step(txn: ReadTxn) -> JobStep | None:
    """Return a command for the next slice of a bulk operation (*job*), or None if none is unfinished.

    The oldest job always goes first, because interleaving several jobs would only slow each one down.
    """
    unfinished = queries.list_unfinished_jobs(txn)
    return JobStep(unfinished[0], slice_limit(txn, unfinished[0])) if unfinished else None


def next_dependents_step(txn: ReadTxn) -> DependentsStep | None:
    """Return a command that continues the pending workflow work, or None if there is none.

    An example of such work is notifying the tasks that depend on a finished task. It is proposed separately from bulk
    operations, so that a long one does not delay it.
    """
    return DependentsStep() if queries.has_workflow_work(txn) else None


def next_key_value_expiry(txn: ReadTxn, now_ms: int) -> KeyValuesExpire | None:
    """Return a command that deletes expired key-value entries, if any have expired at log time ``now_ms``."""
    expiry_ms = key_values.next_expiry_ms(txn)
    return KeyValuesExpire(limits.ADVANCE_SLICE_TASKS) if expiry_ms is not None and expiry_ms <= now_ms else None


def next_format_upgrade(machine: StateMachine, gate: FormatGate, downgrade_window_ms: int) -> FormatUpgrade | None:
    """Return a command that raises the log to the newest format, or None if that should not happen now.

    A newer format prevents a downgrade of tq, so a cluster keeps its format until a feature needs a newer one, or until
    all nodes have been upgraded for ``downgrade_window_ms``. There are two exceptions, which apply once all voters
    support the format:

    - A cluster that has never had a task has nothing to preserve, so it gets the newest format.
    - So does a cluster that this version created, even if it accepted a task before all nodes reported their versions.
    """
    newest = format_version.FORMATS[-1]
    if gate.entry_format == newest:
        return None
    # Every submission stores its queue and type names, so a cluster without such names has never had a task.
    is_unused = not any(machine.name_counts.values())
    is_due = is_unused or gate.is_new_cluster or gate.has_been_upgraded_for(downgrade_window_ms)
    return FormatUpgrade() if is_due and gate.format_error(newest) is None else None
