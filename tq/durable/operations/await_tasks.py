"""Durable waits for tasks, groups and promises.

A wait first keeps its worker slot, so a short wait costs nothing extra (``waits.py``). When the task is suspended,
its waits raise ``Stopped``, and the worker reports what they were waiting for. As soon as one of those finishes, the
task is replayed and reaches the wait again.

A wait that fails or times out is recorded like a step's error, once the task function continues past it. Replays need
that record, because the awaited task may have been retried or may have finished in the meantime.
"""

from functools import partial
from typing import Any, Final

from tq import limits
from tq.attempt.outcomes import is_futile
from tq.attempt.programming_errors import misplaced_call_error
from tq.calls.effects import Effect, Effects, arun_effects, client_call, run_effects
from tq.calls.interfaces import codecs_of
from tq.client.ids import to_bytes
from tq.client.operations.outbox import without_transaction_advice
from tq.client.sync_client import Client
from tq.durable.context import DurableContext, context_outside_step
from tq.durable.operations import joins
from tq.durable.operations.effects import flush_step_log
from tq.durable.operations.fingerprints import fingerprint_nodes
from tq.durable.operations.interfaces import AnyWorkflow, HandleInterface
from tq.durable.operations.keys import digest
from tq.durable.operations.operation import DurableOperation
from tq.durable.operations.pauses import StepFailed, pause_unless_skipped
from tq.durable.operations.refused_waits import context_for_task_wait
from tq.durable.operations.submit_records import retrying_children
from tq.durable.operations.submits import (
    asubmit,
    begin_submission,
    check_no_outbox,
    create_operation,
    owned_ids,
    record_for_cleanup,
    restore_handle,
    submit,
    submit_and_record,
)
from tq.durable.operations.waits import (
    TaskSource,
    has_failed_since,
    resume_deadline,
    retry_during_outages,
    to_timeout_ms,
    watch,
)
from tq.durable.replay.branches import is_cancellation
from tq.durable.replay.suspension import WaitFailure
from tq.errors import (
    InvalidRequest,
    InvalidState,
    NotFound,
    PermissionDenied,
    TaskCancelled,
    TaskExpired,
    TaskFailed,
    TaskSkipped,
    TqError,
    WaitTimeout,
)
from tq.model import step_record
from tq.model.enums import IMMEDIATE_UNDO_REASONS
from tq.model.step_record import Kind
from tq.serialization.custom_codecs import encrypts
from tq.serialization.list_types import runtime_result_hint
from tq.util.event_loop import current_loop_library
from tq.util.running_task import unrecorded_clock
from tq.util.units import Seconds, as_optional_seconds
lazy from tq.client.models import TaskInfo

_DEFINITIVE_REASONS: Final = frozenset(reason.name.lower() for reason in IMMEDIATE_UNDO_REASONS)
_COPIES_END_AT_BYTES: Final = limits.STEP_LOG_BYTES_MAX * 3 // 4
"""The rest of a history is left for the results of steps, which cannot be fetched again."""
_COPY_BYTES_MAX: Final = limits.STEP_LOG_ROW_BYTES_MAX - 256 * limits.KIB  # The record's other fields need space too.
_ALWAYS_COPIED_BYTES: Final = 256


# ---- Submitting and waiting --------------------------------------------------------------------------


def submit_and_wait(workflow: AnyWorkflow, timeout: Seconds | None) -> Any:
    """Submit a workflow and block until its result is available. This implements ``Workflow.result``."""
    # Inside a task that runs on an event loop, a blocking wait would stall every coroutine on that loop.
    if context_for_task_wait("wait for a task") is not None and current_loop_library():
        raise misplaced_call_error(
            "cannot call `result()` in an `async def` task, because it would block the event loop. Await the "
            "workflow, or use `await workflow.aresult(timeout=...)`."
        )
    return run_effects(_submit_and_wait(workflow, timeout))


async def asubmit_and_wait(workflow: AnyWorkflow, timeout: Seconds | None) -> Any:
    """Submit a workflow and await its result. This implements ``Workflow.aresult``."""
    return await arun_effects(_submit_and_wait(workflow, timeout))


def _submit_and_wait(workflow: AnyWorkflow, timeout: Seconds | None) -> Effects[Any]:
    # A transactional outbox sends tasks only after the database commit, so waiting for them before the commit could
    # never succeed.
    check_no_outbox(workflow)
    context = context_for_task_wait("wait for a task")
    # Outside a worker, there is no step history.
    if context is None:
        with without_transaction_advice():
            handle = yield Effect(partial(submit, workflow), partial(asubmit, workflow))
        return (yield Effect(partial(handle.result, timeout), partial(handle.aresult, timeout)))
    return (yield from _submit_and_wait_durably(context, workflow, timeout))


def _submit_and_wait_durably(context: DurableContext, workflow: AnyWorkflow, timeout: Seconds | None) -> Effects[Any]:
    hint = runtime_result_hint(workflow.nodes[workflow.last].result_hint)
    # The hash of the workflow's tasks is the key by which a replay finds this call in the step history.
    fingerprint = fingerprint_nodes(workflow.nodes, lambda keys: digest(b"result\0", *keys))
    operation = create_operation(context, workflow.name, fingerprint, hint)
    wait = _CallWait(operation, workflow, timeout)
    try:
        return (yield from wait.run())
    except BaseException as error:
        if (isinstance(error, WaitTimeout) or is_cancellation(error)) and (handle := wait.find_child()) is not None:
            joins.leave(context, workflow, handle)
        raise


class _CallWait:
    """A running task's wait for a prepared call, which submits that call or joins its child (``joins.py``)."""

    def __init__(self, operation: DurableOperation, workflow: AnyWorkflow, timeout: Seconds | None) -> None:
        self._operation = operation
        self._workflow = workflow
        self._timeout = timeout
        self._left = joins.take(operation.context, workflow)
        self._submitted: HandleInterface | None = None

    def run(self) -> Effects[Any]:
        operation = self._operation
        # ``is_step`` makes the submission count as the step that precedes the next one.
        if self._left is not None and joins.is_new(operation, is_step=True):
            is_recorded = yield from operation.begin()  # The child's compensation is already recorded.
            joined = None if is_recorded else self._left
        else:
            is_recorded = yield from begin_submission(operation, self._workflow, is_step=True)
            joined = None
        # An earlier run stored the result or the error.
        if operation.has_outcome:
            return _replay(operation)
        if self._left is not None and is_recorded and joins.has_joined(operation, self._left):
            joined = self._left
        # An earlier run finished waiting, but could not store the result.
        if operation.has_ended:
            return (yield from _fetch_unstored_result(operation, joined or restore_handle(operation, self._workflow)))
        work = self._submit(is_recorded=is_recorded) if joined is None else self._join(joined, is_recorded=is_recorded)
        value = yield from operation.perform(work)
        return (yield from _as_in_replays(operation, value))

    def find_child(self) -> HandleInterface | None:
        """Return the child of a wait that was interrupted, in this run or an earlier one, or None if it has none."""
        operation, workflow, entry = self._operation, self._workflow, self._operation.entry
        if self._submitted is not None or entry is None or entry.first_record.kind is not Kind.TASKS:
            return self._submitted or self._left
        if self._left is not None and joins.has_joined(operation, self._left):
            return self._left
        return restore_handle(operation, workflow, entry.first_record)

    def _submit(self, *, is_recorded: bool) -> Effects[Any]:
        """Submit the call unless an earlier run has done so (``is_recorded``), and wait for its result."""
        operation, workflow = self._operation, self._workflow
        waits, child_ids = operation.step_log.waits, owned_ids(operation, workflow)
        # If the calling task is cancelled during this block, its child tasks are cancelled too.
        with waits.owning(*child_ids):
            if is_recorded:
                handle = restore_handle(operation, workflow)
            else:
                record_for_cleanup(operation, workflow)
                timeout_ms = to_timeout_ms(self._timeout)
                send = partial(submit_and_record, operation, workflow, timeout_ms=timeout_ms, is_awaited=True)
                # The calling task must not be suspended before the submission is recorded.
                with waits.working(), without_transaction_advice():
                    handle = yield from retry_during_outages(operation.step_log, send)
            self._submitted = handle
            return (yield from self._wait(handle, is_own=to_bytes("id", handle.id) in child_ids))

    def _join(self, handle: HandleInterface, *, is_recorded: bool) -> Effects[Any]:
        operation = self._operation
        is_own = joins.is_new_child(operation.context, self._workflow, handle)
        with operation.step_log.waits.owning(*([to_bytes("id", handle.id)] if is_own else [])):
            if not is_recorded:
                _record_open_wait(operation, handle, self._timeout)
            return (yield from self._wait(handle, is_own=is_own))

    def _wait(self, handle: HandleInterface, *, is_own: bool) -> Effects[Any]:
        value = yield from _Wait(self._operation, handle, self._timeout, is_own=is_own).run()
        return _record_result(self._operation, handle, value)


# ---- Waiting for an existing handle ------------------------------------------------------------------


def current_durable_context() -> DurableContext | None:
    """Return the context in which to record a wait for a handle, or None if the caller cannot be suspended.

    That applies inside a step, outside a worker, and in a task that is not durable and has not reached its first step.
    """
    context = context_outside_step()
    if context is None or context.step_log is None or context.step_log.is_in_prelude:
        return None
    return context_for_task_wait("wait for a task")


def wait_for_handle(context: DurableContext, handle: HandleInterface, timeout: Seconds | None) -> Any:
    """Block until an already submitted task or group finishes, allowing the calling task to be suspended."""
    return run_effects(await_result(context, handle, timeout))


async def await_handle(context: DurableContext, handle: HandleInterface, timeout: Seconds | None) -> Any:
    """Await the result of an already submitted task or group, allowing the calling task to be suspended."""
    return await arun_effects(await_result(context, handle, timeout))


def await_result(context: DurableContext, handle: HandleInterface, timeout: Seconds | None) -> Effects[Any]:
    """Wait inside a durable task for a task or group that is already submitted, and return its result.

    The wait and its outcome are recorded in the step history, so that a replay returns the same result.
    """
    # ``hint`` holds the result type, or is empty if that type is unknown.
    name, *hint = handle.name_and_result_hint()
    operation = DurableOperation(context, name, digest(b"handle\0", to_bytes("id", handle.id)), *hint)
    is_recorded = yield from operation.begin()
    if operation.has_outcome:
        return _replay(operation)
    if operation.has_ended:
        return (yield from _fetch_unstored_result(operation, handle))

    def wait() -> Effects[Any]:
        if not is_recorded:
            if operation.step_log.children is not None:
                operation.step_log.children.record_wait([to_bytes("id", handle.id)])
            _record_open_wait(operation, handle, timeout)
        value = yield from _Wait(operation, handle, timeout, is_own=False).run()
        return _record_result(operation, handle, value, is_typed=bool(hint))

    value = yield from operation.perform(wait())
    return (yield from _as_in_replays(operation, value))


# ---- Shared helpers ----------------------------------------------------------------------------------


def _replay(operation: DurableOperation) -> Any:
    """Return or raise a wait's stored outcome. A definitive failure ends the task even if a cleanup has delayed it."""
    waits = operation.step_log.waits
    try:
        return operation.replay()
    except (TaskFailed, TaskCancelled, TaskExpired, TaskSkipped) as error:
        if _is_definitive(error) and not waits.is_from_waits(error):
            waits.failures.append(WaitFailure(error, None, is_final=True))
        raise


class _Wait:
    """A running task's (the caller's) wait for the result of ``handle``, which survives replays.

    The wait ends when the result arrives, the timeout elapses or the caller is suspended. The timeout counts from when
    the wait was first recorded in the step history, so a replay does not restart it.

    If an earlier attempt of the caller failed because the awaited task had failed, the awaited task is retried first,
    and the timeout restarts. To make that possible, the wait notes each failure of the awaited task. The note is in
    ``waits.undelivered`` until the error is raised in the caller, and in ``waits.failures`` afterwards.

    ``is_own`` is true if the caller submitted the awaited task. Cancelling the caller then cancels that task too.
    """

    def __init__(
        self, operation: DurableOperation, handle: HandleInterface, timeout: Seconds | None, *, is_own: bool
    ) -> None:
        self._operation = operation
        self._handle = handle
        self._timeout = as_optional_seconds(timeout)
        self._id = to_bytes("id", handle.id)
        self._timeout_ms = to_timeout_ms(self._timeout)
        self._deadline_ms: int | None = None
        self._source = TaskSource(handle.app, self._id, is_own=is_own)
        self._source.info = handle._read_ahead.take()
        self._is_read_ahead = self._source.info is not None
        self._refused_id: str | None = None  # The task that the worker's API key was not allowed to retry.

    def run(self) -> Effects[Any]:
        operation, step_log, waits = self._operation, self._operation.step_log, self._operation.step_log.waits
        # The caller must not be suspended while the wait is being set up.
        with waits.working():
            is_retried = operation.has_failed and (yield from self._retry())
            if is_retried:
                _record_open_wait(operation, self._handle, self._timeout)
            if operation.kind is Kind.TASKS and not is_retried:  # The deadline of an earlier run's wait still applies.
                self._deadline_ms = yield from resume_deadline(operation, self._handle.app, self._timeout_ms)
            elif self._timeout_ms is not None:
                yield flush_step_log(step_log)
                self._deadline_ms = step_log.stored_ms + self._timeout_ms

        def finish(winner: int | None) -> Effects[Any]:
            return retry_during_outages(step_log, partial(self._finish, winner))

        failures_before = len(waits.failures)
        waits.undelivered[operation.key] = lambda: self._encode_failure() if self._has_failed() else None
        try:
            return (yield from watch(operation, [self._source], self._deadline_ms, finish))
        finally:
            # If another wait failed meanwhile, that failure may have cancelled this wait before it could raise its own
            # task's failure. The entry is then kept, so that a retry of the caller restarts both failed tasks.
            if len(waits.failures) == failures_before or not self._has_failed():
                waits.undelivered.pop(operation.key, None)

    def _retry(self) -> Effects[bool]:
        """Retry the awaited task if that is due and allowed, and return whether to wait for it again."""
        retry = partial(_retry_awaited_task, self._operation, self._handle)
        try:
            return (yield from retry_during_outages(self._operation.step_log, retry))
        except PermissionDenied as refusal:  # An operator may have retried the task already, which the wait shows.
            self._refused_id = refusal.detail.get("id", self._handle.id)
            return True

    def _finish(self, winner: int | None) -> Effects[Any]:
        """Return the awaited task's result or raise its error. ``winner`` is None if the timeout came first."""
        operation, handle, waits = self._operation, self._handle, self._operation.step_log.waits
        waits.undelivered.pop(operation.key, None)
        if winner is None:
            limit = "" if self._timeout is None else f" after {self._timeout:.10g} s"
            raise WaitTimeout(
                f"timed out{limit} waiting for {operation.name}, which was not cancelled. Run `tq explain {handle.id}` "
                "to see why it has not finished.",
                detail={"id": handle.id},
            )
        try:
            # The source has no details if the task does not exist. The request then raises NotFound.
            info = self._source.info or (yield from client_call(handle.app, Client.wait, self._id))
            if not self._is_read_ahead:
                yield from handle._read_ahead.fetch()
            return (yield from _read_result(operation, handle, info))
        except (TaskFailed, TaskCancelled, TaskExpired, TaskSkipped) as error:
            if self._refused_id is not None:
                error.message += (
                    f"\nThe worker's API key may not retry the awaited task. Run `tq retry {self._refused_id}` before "
                    "you retry the task that waits for it."
                )
                error.args = (error.message,)
            waits.failures.append(WaitFailure(error, self._encode_failure(), _is_definitive(error)))
            raise

    def _has_failed(self) -> bool:
        return self._source.info is not None and self._source.info.state != "completed"

    def _encode_failure(self) -> bytes:
        """Encode the step record which states that the caller failed because the awaited task did not complete."""
        key, name = self._operation.key, self._operation.name
        return step_record.encode_tasks(key, name, [self._id], None, self._deadline_ms, has_failed=True, is_open=True)


def _read_result(
    operation: DurableOperation, handle: HandleInterface, info: TaskInfo, at_ms: int | None = None
) -> Effects[Any]:
    """Return a finished task's result or raise its error. A durable caller pauses if the result cannot be decoded.

    While the result is decoded, ``now()`` returns ``at_ms``, or else the current time.
    """
    step_log = operation.step_log
    try:
        readings = step_log.unrecorded_readings
        with unrecorded_clock(operation.recorded_ms if operation.has_ended else at_ms):
            value = yield from handle.result_from(info)
        if step_log.unrecorded_readings > readings:
            operation.decode_again = partial(_read_result, operation, handle, info)
        return value
    except Exception as error:  # A custom codec can raise anything.
        # The handle raises a codec's `InvalidRequest` as the cause of its own.
        is_mismatch = isinstance(error, TqError) and isinstance(error.__cause__, InvalidRequest)
        key = digest(b"result of\0", operation.key)
        if is_mismatch or not isinstance(error, TqError):
            pause_unless_skipped(step_log, key, operation.name, error)
        raise


def _as_in_replays(operation: DurableOperation, value: Any) -> Effects[Any]:
    """Return an awaited result. If it is unstored and depends on the clock, decode it again at its record's time.

    Replays use that time. The first decoding could not, because the record follows only a result that is valid now.
    """
    if (decode := operation.decode_again) is None:
        return value
    step_log = operation.step_log
    with step_log.waits.working():
        yield flush_step_log(step_log)
        return (yield from retry_during_outages(step_log, partial(decode, operation.end_stored_ms)))


def _fetch_unstored_result(operation: DurableOperation, handle: HandleInterface) -> Effects[Any]:
    """Fetch a result from the broker again in a replay, because the step history does not contain it."""

    def fetch() -> Effects[Any]:
        info = yield from client_call(handle.app, Client.wait, handle.id)
        return (yield from _read_result(operation, handle, info))

    with operation.step_log.waits.working():
        return (yield from retry_during_outages(operation.step_log, fetch))


def _record_open_wait(operation: DurableOperation, handle: HandleInterface, timeout: Seconds | None) -> None:
    """Record that the task has started to wait. The timeout counts from the time at which this record is stored."""
    ids = [to_bytes("id", handle.id)]
    # ``is_open`` means that the task is still waiting, and that a later record will have the outcome.
    operation.append(step_record.encode_tasks(operation.key, operation.name, ids, to_timeout_ms(timeout), is_open=True))


def _record_result(operation: DurableOperation, handle: HandleInterface, value: Any, *, is_typed: bool = True) -> Any:
    """Record in the step history that a wait for ``handle`` has produced the result ``value``, and return the result.

    The result itself cannot always be stored. The handle may have no declared result type (``is_typed`` is False), or
    serialization may raise ``StepFailed``, as it does for group results that contain errors. Only the end of the wait
    is then recorded, and each replay fetches the result from the broker again. The same applies to an encrypted result
    that the history would store unencrypted, and to a result that is too large for the history.
    """
    if is_typed and not _would_reveal_result(operation, handle):
        try:
            stored = operation.record_result(value, bytes_max=_result_bytes_max(operation))
        except StepFailed:
            pass
        else:
            operation.decode_again = None
            return stored
    # The history does not show the end of this wait yet. A record without a result marks it as ended.
    if operation.is_open:
        writer = operation.step_log.writer
        with writer.lock:  # Concurrent branches store their records at other times.
            operation.append(step_record.encode_tasks(operation.key, operation.name, [to_bytes("id", handle.id)]))
            writer.report_time_of_last_record(partial(setattr, operation, "end_stored_ms"))
    else:
        operation.decode_again = None  # The time of an earlier run's record is the one that replays use.
    return value


def _result_bytes_max(operation: DurableOperation) -> int:
    """Return the size of the largest awaited result that is copied into the step history now."""
    free_bytes = _COPIES_END_AT_BYTES - operation.step_log.size.size_bytes
    return max(_ALWAYS_COPIED_BYTES, min(free_bytes, _COPY_BYTES_MAX))


def _would_reveal_result(operation: DurableOperation, handle: HandleInterface) -> bool:
    """Return whether the awaited result may be encrypted, although the waiting task's own codec does not encrypt."""
    codecs = codecs_of(handle.app) if handle.definition is None else [handle.definition.codec]
    return not encrypts(operation.context.codec) and any(map(encrypts, codecs))


def _is_definitive(error: TqError) -> bool:
    """Return whether an awaited task ended in a way that is meant to be final.

    A cancellation, a ``Fatal`` error from the application and a missed deadline are final. Other failures are not,
    because an operator can fix their cause and retry the task. Examples are running out of attempts, and errors with
    which tq itself fails a task, such as a result that is too large (``is_futile``).
    """
    if isinstance(error, TaskCancelled):
        return True
    return error.detail.get("reason") in _DEFINITIVE_REASONS and not is_futile(str(error.detail.get("error_type")))


def _retry_awaited_task(operation: DurableOperation, handle: HandleInterface) -> Effects[bool]:
    """Retry an awaited task that failed an earlier attempt of the calling task. Return whether to wait for it again.

    Unless the awaited task is retried too, the calling task would fail again with the same error.

    The calling task may instead be running again because its worker died before it could report the failure. The broker
    then lists no failed attempt since the wait was recorded. That run is not a retry, so nothing is retried and the
    result is False.
    """
    if not (yield from has_failed_since(operation, handle.app, operation.recorded_ms)):
        return False
    try:
        yield retrying_children(operation.context, Effect(handle.retry, handle.aretry))
    except InvalidState, NotFound:  # It was already retried, was cancelled on its own, or was purged.
        pass
    return True
