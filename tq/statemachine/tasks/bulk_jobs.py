"""Bulk retry, purge and cancel by filter: the intent is logged by JOB_BEGIN and worked off by JOB_STEP, a bounded slice
an entry, until all is looked at, its limit is reached, or JOB_STOP ends it.

A job means the tasks that were there when it began, or at an earlier time that it names. A retry or purge walks the
table ENDED, one state after the other, oldest end first: what ends later is left alone, so a task that the job retries
and that dies again is not retried by it twice. A cancel walks TASKS, the newest id first, and leaves alone what was
submitted later. Each remembers the last key it saw.

A job under way is in JOBS, the fields of ``Job`` as CBOR; when it is over its status moves to OPERATIONS, with a row in
KEYS by the time of its end, and is kept there for the memory window.

JOB_START is what JOB_BEGIN was in older formats: such a job knows less of itself, and its rows and status stay as they
were.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

import attrs

from tq import limits
from tq.errors import Backpressure, InvalidRequest, InvalidState, NotFound, TqError
from tq.model import cbor
from tq.model.enums import FINAL_STATES, JOB_CANCEL, JOB_OPERATIONS, JOB_RETRY, NO_FAILURE, State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import JobBegin, JobStart, JobStep, JobStop, Op
from tq.statemachine.durable import undo
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.cancel import cancel_task
from tq.statemachine.tasks.retention import purge_task
from tq.statemachine.tasks.retry_purge import RETRYABLE, find_response, retry_task, save_response
from tq.statemachine.tasks.task import Task, unpack
from tq.statemachine.tasks.transitions import load
from tq.statemachine.views.filters import Filter, Matcher
from tq.statemachine.workflows import dependency_edges, inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

FINISHED: Final = "finished"
LIMIT: Final = "limit"
STOPPED: Final = "stopped"
"""Why a job is over."""
UNFINISHED_STATES: Final = tuple(state for state in State if state not in FINAL_STATES)
CANCEL_SCAN_FACTOR: Final = 8
"""At headers that a cancel passes over, for the price of a task that it cancels."""
LEGACY_FIELD_COUNT: Final = 10  # of a job, in the rows of JOB_START

Status = list[Any] | dict[str, Any]
"""``[operation, verb, done, matched, finished]`` of a job of JOB_START, else a map (``Job.status``)."""


@attrs.define
class BulkJob:
    """index: of the entry that started it. states_left: those not walked yet; a cancel walks all at once. last: key of
    the last task that was looked at, b"": of a state none yet. delay_ms: of a cancel, the grace. by: who began it;
    None: JOB_START did. asked: running tasks that it has told to stop."""

    verb: int
    filter: list[Any]
    limit: int | None
    delay_ms: int
    started_ms: int
    index: int
    states_left: list[int]
    last_key: bytes = b""
    done: int = 0
    matched: int = 0
    by: str | None = None
    as_of_ms: int = 0
    scanned: int = 0
    cancels_requested: int = 0

    def encode(self) -> bytes:
        fields = list(attrs.astuple(self, recurse=False))
        return cbor.dumps(fields[:LEGACY_FIELD_COUNT] if self.by is None else fields)

    @staticmethod
    def decode(raw: bytes) -> BulkJob:
        return BulkJob(*cbor.loads(raw))

    @property
    def until_ms(self) -> int:
        """What came later is left alone."""
        return self.started_ms if self.by is None else self.as_of_ms

    @property
    def ended_range(self) -> tuple[bytes, bytes]:
        """The keys in ENDED that a retry or purge has yet to check in its current state."""
        state = bytes((self.states_left[0],))
        return self.last_key + b"\x00" if self.last_key else state, state + (self.until_ms + 1).to_bytes(8, "big")

    def status(self, operation: bytes, end: str | None = None, ended_ms: int = 0, stopped_by: str = "") -> Status:
        """end: why it is over; None: it is under way."""
        if self.by is None:
            return [operation, self.verb, self.done, self.matched, end is not None]
        return {
            "operation": operation,
            "verb": JOB_OPERATIONS[self.verb],
            "filter": Filter.from_command(self.filter).to_map(),
            "limit": self.limit,
            "delay_ms": self.delay_ms,
            "by": self.by,
            "started_ms": self.started_ms,
            "as_of_ms": self.as_of_ms,
            "looked": self.scanned,
            "matched": self.matched,
            "done": self.done,
            "asked": self.cancels_requested,
            "end": end,
            "ended_ms": ended_ms or None,
            "stopped_by": stopped_by or None,
        }


def start_job(entry: ApplyContext, command: JobStart) -> object:
    """Answer the job's status; the same operation again starts nothing."""
    known = find_response(entry, command.operation, Op.JOB_START)
    if known is not None:
        return known
    raw = entry.txn.get(Table.JOBS, command.operation)
    if raw is not None:
        return BulkJob.decode(raw).status(command.operation)
    try:
        wanted = Filter.from_command(command.filter)
    except InvalidRequest as error:
        return error
    states = target_states(command.verb, wanted.states)
    if isinstance(states, TqError):
        return states
    if entry.txn.count(Table.JOBS) >= limits.JOBS_MAX:
        return Backpressure(
            f"the limit of {limits.JOBS_MAX} concurrent bulk operations has been reached. Try again when one has "
            "finished. `tq jobs` lists them",
            retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
        )
    job = BulkJob(
        command.verb, command.filter, command.limit, command.delay_ms, entry.time_ms, entry.index, list(map(int, states))
    )  # fmt: skip
    if isinstance(command, JobBegin):
        job.by = command.by
        job.as_of_ms = entry.time_ms if command.as_of_ms is None else min(command.as_of_ms, entry.time_ms)
    entry.txn.put(Table.JOBS, command.operation, job.encode())
    return job.status(command.operation)


def step_job(entry: ApplyContext, command: JobStep) -> object:
    """Look at a bounded number of tasks, and do the verb on up to ``limit`` that match."""
    operation = command.operation
    job = _load(entry, operation)
    if not isinstance(job, BulkJob):
        return job
    matcher = Matcher(entry.txn, Filter.from_command(job.filter))
    if matcher.is_empty:
        end: str | None = FINISHED
    elif job.verb == JOB_CANCEL:
        end = _cancel_slice(entry, job, matcher, command.limit)
    else:
        end = _retry_or_purge_slice(entry, job, matcher, command.limit)
    if end is not None:
        return _finish(entry, operation, job, end)
    entry.txn.put(Table.JOBS, operation, job.encode())
    return job.status(operation)


def stop_job(entry: ApplyContext, command: JobStop) -> object:
    """What it has done stays. Answer its status; one that is over has that of its end."""
    job = _load(entry, command.operation)
    return _finish(entry, command.operation, job, STOPPED, command.by) if isinstance(job, BulkJob) else job


def expire_operation(entry: ApplyContext, operation: bytes) -> None:
    """The memory window of an operation, of a job or not, has passed."""
    raw = entry.txn.get(Table.OPERATIONS, operation)
    assert raw is not None, f"operation {operation.hex()} has a timer but is missing from the store"
    entry.txn.delete(Table.OPERATIONS, operation)
    kind, status = cbor.loads(raw)
    if kind == Op.JOB_START and isinstance(status, dict):
        entry.txn.delete(Table.KEYS, keys.job_ended(status["ended_ms"], operation))


# ---- looking ------------------------------------------------------------------------------------------


def list_unfinished(txn: ReadTxn) -> list[bytes]:
    """Operation ids of the jobs under way, in the order in which they were started."""
    return [id for _, id in sorted((BulkJob.decode(raw).index, id) for id, raw in scan(txn, Table.JOBS))]


def find(txn: ReadTxn, operation: bytes) -> Status:
    """Raises NotFound."""
    raw = txn.get(Table.JOBS, operation)
    if raw is not None:
        return BulkJob.decode(raw).status(operation)
    raw = txn.get(Table.OPERATIONS, operation)
    if raw is None:
        raise _job_not_found(operation)
    kind, status = cbor.loads(raw)
    if kind != Op.JOB_START:
        raise _job_not_found(operation)
    return status  # type: ignore[no-any-return]


def list_page(txn: ReadTxn, limit: int, cursor: bytes | None) -> tuple[list[Status], bytes | None]:
    """First those under way, then those that are over, the latest first; and where the next page begins."""
    found = [] if cursor else [find(txn, operation) for operation in reversed(list_unfinished(txn))]
    rows = txn.scan_back(Table.KEYS, keys.JOB_ENDS, cursor or keys.prefix_end(keys.JOB_ENDS), limit)
    found += [find(txn, key[-limits.ID_BYTES :]) for key, _ in rows]
    return found, rows[-1][0] if len(rows) == limit else None


def cursor_after(status: dict[str, Any]) -> bytes:
    """Of a job that is over, in the list: the cursor behind it."""
    return keys.job_ended(status["ended_ms"], status["operation"])


# ---- what a job may touch ------------------------------------------------------------------------------


def target_states(verb: int, wanted: tuple[State, ...] | None) -> list[State] | TqError:
    possible = {JOB_RETRY: RETRYABLE, JOB_CANCEL: UNFINISHED_STATES}.get(verb, tuple(sorted(FINAL_STATES)))
    for state in wanted or ():
        if state not in possible:
            what = {JOB_RETRY: "retried", JOB_CANCEL: "cancelled"}.get(verb, "purged")
            allowed = ", ".join([one.name.lower() for one in possible])
            return InvalidState(
                f"{state.name.lower()} tasks cannot be {what}. Filter by one of these states: {allowed}"
            )
    return list(possible if wanted is None else wanted)


def is_cancel_candidate(raw: bytes, states: Collection[int], until_ms: int) -> bool:
    """Of a cancel: a live task that was there then, by its header."""
    return raw[t.STATE_OFFSET] in states and keys.unpack_u64(raw[t.CREATED_OFFSET : t.CREATED_OFFSET + 8]) <= until_ms


def is_protected(txn: ReadTxn, verb: int, task: Task) -> bool:
    """Whether a retry or purge passes over this ended task: its result is needed, what it did is undone, or it comes
    back with the task because of which it was skipped."""
    if verb != JOB_RETRY:
        return undo.is_pending(txn, task) or inputs.find_purge_blocker(txn, task) is not None
    return task.reason in NO_FAILURE or dependency_edges.validate_retry(txn, task) is not None


# ---- inside -------------------------------------------------------------------------------------------


def _load(entry: ApplyContext, operation: bytes) -> object:
    """The job; if it is over, the status of its end."""
    raw = entry.txn.get(Table.JOBS, operation)
    return (
        BulkJob.decode(raw)
        if raw is not None
        else find_response(entry, operation, Op.JOB_START) or _job_not_found(operation)
    )


def _job_not_found(operation: bytes) -> NotFound:
    return NotFound(f"there is no job {operation.hex()}")


def _finish(entry: ApplyContext, operation: bytes, job: BulkJob, end: str, stopped_by: str = "") -> Status:
    status = job.status(operation, end, entry.time_ms, stopped_by)
    entry.txn.delete(Table.JOBS, operation)
    save_response(entry, operation, Op.JOB_START, status)
    if job.by is not None:
        entry.txn.put(Table.KEYS, keys.job_ended(entry.time_ms, operation), b"")
    return status


def _retry_or_purge_slice(entry: ApplyContext, job: BulkJob, matcher: Matcher, room: int) -> str | None:
    """Go on for ``room`` ended tasks. Returns why it is over, if it is."""
    while job.states_left and room:
        state = job.states_left[0]
        rows = entry.txn.scan(Table.ENDED, *job.ended_range, room)
        for key, _ in rows:
            if entry.is_read_budget_spent:
                return None
            job.last_key = key
            job.scanned += 1
            id = key[9:]
            raw = entry.txn.get(Table.TASKS, id)
            assert raw is not None, f"finished task {id.hex()} is missing from the store"
            task = unpack(id, raw)
            if task.state != state:
                continue  # one before it has taken it along
            if matcher.reads_specs:
                entry.read_bytes += task.spec_bytes
            if task.fence // limits.FENCE_ORDINALS > job.index or not _matches(entry, matcher, id, raw):
                continue
            job.matched += 1
            if is_protected(entry.txn, job.verb, task):
                continue
            if job.verb == JOB_RETRY:
                retry_task(entry, task, job.delay_ms)
            else:
                purge_task(entry, task)
            job.done += 1
            if job.done == job.limit:
                return LIMIT
        if len(rows) < room:
            del job.states_left[0]
            job.last_key = b""
        room -= len(rows)
    return None if job.states_left else FINISHED


def _cancel_slice(entry: ApplyContext, job: BulkJob, matcher: Matcher, room: int) -> str | None:
    """Go on until ``room`` tasks are cancelled, or many more were passed over."""
    looks = room * CANCEL_SCAN_FACTOR
    rows = entry.txn.scan_back(Table.TASKS, b"", job.last_key or None, looks)
    for id, raw in rows:
        if not room or entry.is_read_budget_spent:
            return None
        job.last_key = id
        job.scanned += 1
        if not is_cancel_candidate(raw, job.states_left, job.until_ms):
            continue
        before = matcher.spec_bytes
        is_match = _matches(entry, matcher, id, raw)
        entry.read_bytes += matcher.spec_bytes - before
        if not is_match:
            continue
        task = load(entry, id)
        if task is None or task.state in FINAL_STATES:
            continue  # it ended with another one, just now
        job.matched += 1
        job.cancels_requested += task.state is State.RUNNING
        cancel_task(entry, task, job.delay_ms)
        job.done += 1
        room -= 1
        if job.done == job.limit:
            return LIMIT
    return None if len(rows) == looks else FINISHED


def _matches(entry: ApplyContext, matcher: Matcher, id: bytes, raw: bytes) -> bool:
    before = matcher.history_bytes
    is_match = matcher.matches(id, raw)
    entry.read_bytes += matcher.history_bytes - before
    return is_match
