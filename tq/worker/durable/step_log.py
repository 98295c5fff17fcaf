"""What a task remembers, in the hands of the run that has it now: what earlier runs did, and what this one adds.

Theory. A row that is written is on its way while the function goes on. All are stored before anything new begins, and
before the run ends: so who sees an effect may rely on all that led to it.

A run *asks* for what earlier ones did by what it is known by. One that has asked for all of that and then adds a row
came further than any before it, and its attempts are counted anew. What a run did not ask for is noted when it ends:
those after it need not ask for it either. So neither new code that drops a step stops the count, nor does a step whose
arguments differ each time keep a task alive for ever.

Any thread may call: handlers, what they start, and the worker's loop with its answers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from tq.errors import InvalidRequest
from tq.model import step_record
from tq.model.step_record import Kind, StepRecord
from tq.verdicts import Stopped
from tq.worker.durable.ambiguous_calls import AmbiguousCallDetector
from tq.worker.durable.branches import Branch, PendingError, create_stop_error, errors_seen_by
from tq.worker.durable.suspension import WaitTracker
from tq.worker.durable.writer import StepWriter, worker_too_old

if TYPE_CHECKING:
    from tq.worker.context import Context


class StoredStep(NamedTuple):
    """time_ms: log time of the row."""

    time_ms: int
    step: StepRecord


class StepLog:
    """
    Attributes:
        granted: the fields of the grant, until ``open`` takes them in.
        cursor: where the rest begins of what earlier runs did; None: all is here.
        running: steps that run now.
        is_over: the function has ended. What it left running must begin nothing more.
        is_further: this run came further than all before it.
        rows: what this run adds, on its way.
        stored_ms: log time of the last that were.
        waits, twins: those of this run.
    """

    def __init__(self, context: Context, fields: list[Any] | None) -> None:
        """fields: of the grant, ``[log time, rows, cursor]``."""
        self.context = context
        self.grant_fields = fields
        self.cursor = None if fields is None else fields[2]
        self.running_steps = 0
        self.is_closed = False
        self.has_progressed = False
        self.stored_ms = 0
        self.writer = StepWriter(context, self._on_stored)
        self._lock = self.writer.lock
        self.waits = WaitTracker(self, self._lock)
        self.ambiguous_calls = AmbiguousCallDetector()
        self._stored_steps: dict[bytes, StoredStep] = {}
        self._unreplayed: set[bytes] = set()
        self._unused: set[bytes] = set()  # by this run; those that earlier ones did not ask for either are among them
        self._call_counts: dict[bytes, int] = {}  # of equal calls in this run
        self._owners: dict[bytes, object] = {}
        self._pending_errors: list[PendingError] = []  # and not remembered yet
        self._is_attempt_count_settled = context.attempt == 1 and not context.crashes  # there is nothing to count anew
        self._log_ms, self._synced_at_ms = fields[0] if fields else 0, self.now_ms

    # ---- what is known -------------------------------------------------------------------------------

    def load_granted(self) -> None:
        """Where the function is about to run."""
        if self.grant_fields is not None:
            self._load_rows(self.grant_fields[1])
            self.grant_fields = None

    def _load_rows(self, rows: list[list[Any]]) -> None:
        """Of earlier runs, in their order. Raises NeedsUpgrade."""
        for time_ms, row in rows:
            self.writer.next_number += 1
            try:
                step = step_record.decode(row)
            except ValueError as error:
                self._unreplayed.clear()  # this is no run that passes anything
                raise worker_too_old() from error
            if step.kind is Kind.PASSED:
                self._unreplayed.difference_update(step.keys)
                continue
            self._stored_steps[step.key] = StoredStep(time_ms, step)
            if step.kind is not Kind.CUT:  # its branch may be cut off before it gets there
                self._unreplayed.add(step.key)
                self._unused.add(step.key)

    def load_page(self, rows: list[list[Any]] | None, cursor: bytes | None) -> None:
        """The next one. Raises Stopped: the task is gone."""
        if rows is None:
            raise Stopped
        self._load_rows(rows)
        self.cursor = cursor

    def count_call(self, key: bytes, owner: object) -> int:
        """How many equal calls there were before in this run. owner: of the function. Raises InvalidRequest: the same
        of another one."""
        with self._lock:
            if owner is not None and self._owners.setdefault(key, owner) is not owner:
                raise InvalidRequest(
                    "two different steps have the same name and equal arguments, so a replay could not tell them "
                    "apart. This happens with the same method of two objects, or with two functions of the same name. "
                    "Give each call its own key with `step(key=...)`."
                )
            count = self._call_counts.get(key, 0)
            self._call_counts[key] = count + 1
            return count

    def look_up(self, key: bytes) -> StoredStep | None:
        with self._lock:
            self._unreplayed.discard(key)
            self._unused.discard(key)
            return self._stored_steps.get(key)

    @property
    def unreplayed_count(self) -> int:
        """How many steps of earlier runs this one has not passed yet."""
        return len(self._unreplayed)

    @property
    def is_rerun(self) -> bool:
        """Earlier runs did more than this one has asked for."""
        return bool(self._unreplayed)

    @property
    def unused_step_names(self) -> list[str]:
        """Names of what was done, and what this run has not asked for."""
        return sorted({self._stored_steps[key].step.name for key in self._unused})

    # ---- time ----------------------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        """Monotonic."""
        channel = self.context.channel
        return 0 if channel is None else channel.now_ms()

    @property
    def log_ms(self) -> int:
        """What the log's time is now, about."""
        return self._log_ms + self.now_ms - self._synced_at_ms

    def _on_stored(self, log_ms: int) -> None:
        self.stored_ms = self._log_ms = log_ms
        self._synced_at_ms = self.now_ms

    # ---- what is new ---------------------------------------------------------------------------------

    def append(self, row: bytes, undo: bytes | None = None, *, continues: bool = True) -> None:
        """Have it stored; the function goes on meanwhile, or ends."""
        with self._lock:
            is_further = continues and not self._is_attempt_count_settled and not self._unreplayed
            self._is_attempt_count_settled |= is_further
            self.has_progressed |= is_further
            self.waits.last_active_ms = self.now_ms
            self.writer.write(row, undo, has_progressed=is_further)

    # ---- steps that run ------------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Raises Stopped as ``check_open`` does: the function may have ended while the step waited to begin."""
        with self._lock:
            self.check_open()
            self.running_steps += 1

    def end_step(self) -> None:
        with self._lock:
            self.running_steps -= 1
            self.waits.last_active_ms = self.now_ms
        self.writer.notify_waiters()

    def is_idle(self) -> bool:
        """No step runs."""
        return not self.running_steps

    def add_pending_error(self, one: PendingError) -> None:
        """A step has raised, or was cut off."""
        with self._lock:
            self._pending_errors.append(one)

    def check_open(self) -> None:
        """Raises Stopped, or what the event loop has for that: the function must begin nothing more."""
        if self.is_closed or self.context.cancelled or self.waits.suspension is not None:
            raise create_stop_error() if self.is_closed else Stopped

    def has_seen_errors(self, branch: Branch) -> bool:
        """It goes on to another step or wait, and saw what is to be remembered. Raises as ``check_open``."""
        self.check_open()
        has_seen = bool(self._pending_errors and errors_seen_by(branch, self._pending_errors))
        branch.has_called_step |= not has_seen
        return has_seen

    def record_seen_errors(self, branch: Branch) -> None:
        with self._lock:
            seen = errors_seen_by(branch, self._pending_errors)
            self._pending_errors = [one for one in self._pending_errors if one not in seen]
        for one in seen:
            self.append(one.record)
        branch.has_called_step = True

    def prepare_to_stop(self) -> bool:
        """It is put aside, and nothing is lost if what still goes on of it is cancelled."""
        self.record_skipped_steps()
        return not self.running_steps and self.writer.is_flushed()

    # ---- the end of a run ----------------------------------------------------------------------------

    def close(self) -> None:
        """The function has ended."""
        with self._lock:
            self.is_closed = True

    def record_skipped_steps(self) -> None:
        """The run ends, and another one will follow."""
        with self._lock:
            unasked, self._unreplayed = sorted(self._unreplayed), set()
            self._pending_errors.clear()
        if unasked:
            self._is_attempt_count_settled = True
            self.append(step_record.encode_passed(unasked))
