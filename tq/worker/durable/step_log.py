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
from tq.model.step_record import Kind, Step
from tq.verdicts import Stopped
from tq.worker.durable.ambiguous_calls import Twins
from tq.worker.durable.branches import Branch, Seen, seen_by, stopping
from tq.worker.durable.suspension import Waits
from tq.worker.durable.writer import Writing, old_worker

if TYPE_CHECKING:
    from tq.worker.context import Context


class Found(NamedTuple):
    """time_ms: log time of the row."""

    time_ms: int
    step: Step


class Memory:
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
        self.granted = fields
        self.cursor = None if fields is None else fields[2]
        self.running = 0
        self.is_over = False
        self.is_further = False
        self.stored_ms = 0
        self.rows = Writing(context, self._stored)
        self._lock = self.rows.lock
        self.waits = Waits(self, self._lock)
        self.twins = Twins()
        self._found: dict[bytes, Found] = {}
        self._unasked: set[bytes] = set()
        self._unused: set[bytes] = set()  # by this run; those that earlier ones did not ask for either are among them
        self._counts: dict[bytes, int] = {}  # of equal calls in this run
        self._owners: dict[bytes, object] = {}
        self._seen: list[Seen] = []  # and not remembered yet
        self._is_counted = context.attempt == 1 and not context.crashes  # there is nothing to count anew
        self._log_ms, self._at_ms = fields[0] if fields else 0, self.now_ms

    # ---- what is known -------------------------------------------------------------------------------

    def open(self) -> None:
        """Where the function is about to run."""
        if self.granted is not None:
            self._add(self.granted[1])
            self.granted = None

    def _add(self, rows: list[list[Any]]) -> None:
        """Of earlier runs, in their order. Raises NeedsUpgrade."""
        for time_ms, row in rows:
            self.rows.number += 1
            try:
                step = step_record.read(row)
            except ValueError as error:
                self._unasked.clear()  # this is no run that passes anything
                raise old_worker() from error
            if step.kind is Kind.PASSED:
                self._unasked.difference_update(step.keys)
                continue
            self._found[step.key] = Found(time_ms, step)
            if step.kind is not Kind.CUT:  # its branch may be cut off before it gets there
                self._unasked.add(step.key)
                self._unused.add(step.key)

    def page(self, rows: list[list[Any]] | None, cursor: bytes | None) -> None:
        """The next one. Raises Stopped: the task is gone."""
        if rows is None:
            raise Stopped
        self._add(rows)
        self.cursor = cursor

    def count(self, key: bytes, owner: object) -> int:
        """How many equal calls there were before in this run. owner: of the function. Raises InvalidRequest: the same
        of another one."""
        with self._lock:
            if owner is not None and self._owners.setdefault(key, owner) is not owner:
                raise InvalidRequest(
                    "two different steps have the same name and equal arguments, so a replay could not tell them "
                    "apart. This happens with the same method of two objects, or with two functions of the same name. "
                    "Give each call its own key with `step(key=...)`."
                )
            count = self._counts.get(key, 0)
            self._counts[key] = count + 1
            return count

    def ask(self, key: bytes) -> Found | None:
        with self._lock:
            self._unasked.discard(key)
            self._unused.discard(key)
            return self._found.get(key)

    @property
    def unasked(self) -> int:
        """How many steps of earlier runs this one has not passed yet."""
        return len(self._unasked)

    @property
    def is_rerun(self) -> bool:
        """Earlier runs did more than this one has asked for."""
        return bool(self._unasked)

    @property
    def unused(self) -> list[str]:
        """Names of what was done, and what this run has not asked for."""
        return sorted({self._found[key].step.name for key in self._unused})

    # ---- time ----------------------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        """Monotonic."""
        channel = self.context.channel
        return 0 if channel is None else channel.now_ms()

    @property
    def log_ms(self) -> int:
        """What the log's time is now, about."""
        return self._log_ms + self.now_ms - self._at_ms

    def _stored(self, log_ms: int) -> None:
        self.stored_ms = self._log_ms = log_ms
        self._at_ms = self.now_ms

    # ---- what is new ---------------------------------------------------------------------------------

    def write(self, row: bytes, undo: bytes | None = None, *, goes_on: bool = True) -> None:
        """Have it stored; the function goes on meanwhile, or ends."""
        with self._lock:
            is_further = goes_on and not self._is_counted and not self._unasked
            self._is_counted |= is_further
            self.is_further |= is_further
            self.waits.busy_ms = self.now_ms
            self.rows.write(row, undo, is_further=is_further)

    # ---- steps that run ------------------------------------------------------------------------------

    def begin(self) -> None:
        """Raises Stopped as ``check_open`` does: the function may have ended while the step waited to begin."""
        with self._lock:
            self.check_open()
            self.running += 1

    def end(self) -> None:
        with self._lock:
            self.running -= 1
            self.waits.busy_ms = self.now_ms
        self.rows.look()

    def is_idle(self) -> bool:
        """No step runs."""
        return not self.running

    def saw(self, one: Seen) -> None:
        """A step has raised, or was cut off."""
        with self._lock:
            self._seen.append(one)

    def check_open(self) -> None:
        """Raises Stopped, or what the event loop has for that: the function must begin nothing more."""
        if self.is_over or self.context.cancelled or self.waits.aside is not None:
            raise stopping() if self.is_over else Stopped

    def has_seen(self, branch: Branch) -> bool:
        """It goes on to another step or wait, and saw what is to be remembered. Raises as ``check_open``."""
        self.check_open()
        has_seen = bool(self._seen and seen_by(branch, self._seen))
        branch.has_gone_on |= not has_seen
        return has_seen

    def remember_seen(self, branch: Branch) -> None:
        with self._lock:
            seen = seen_by(branch, self._seen)
            self._seen = [one for one in self._seen if one not in seen]
        for one in seen:
            self.write(one.row)
        branch.has_gone_on = True

    def may_be_cut(self) -> bool:
        """It is put aside, and nothing is lost if what still goes on of it is cancelled."""
        self.note_passed()
        return not self.running and self.rows.is_stored()

    # ---- the end of a run ----------------------------------------------------------------------------

    def close(self) -> None:
        """The function has ended."""
        with self._lock:
            self.is_over = True

    def note_passed(self) -> None:
        """The run ends, and another one will follow."""
        with self._lock:
            unasked, self._unasked = sorted(self._unasked), set()
            self._seen.clear()
        if unasked:
            self._is_counted = True
            self.write(step_record.passed(unasked))
