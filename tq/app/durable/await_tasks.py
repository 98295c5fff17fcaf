"""Durable waits for tasks, groups and promises.

A wait first keeps its worker slot, so a short wait costs nothing extra (``watcher.py``). When the task is suspended,
its waits raise ``Stopped``, and the worker reports what they were waiting for. As soon as one of those finishes, the
task is replayed and reaches the wait again.

A wait that fails or times out is recorded like a step's error, once the task function continues past it. Replays need
that record, because the awaited task may have been retried or may have finished in the meantime.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final, Union, get_args, get_origin

from tq.app.durable.context import context_for_wait, context_outside_step, to_timeout_ms
from tq.app.durable.effects import flush_step_log
from tq.app.durable.sources import TaskSource, retry_during_outages
from tq.app.durable.step_call import DurableOperation, StepFailed
from tq.app.durable.step_keys import digest
from tq.app.durable.submits import (
    begin_submission,
    check_no_outbox,
    owned_ids,
    restore_handle,
    submit_and_record,
    task_keys,
)
from tq.app.durable.watcher import watch
from tq.app.effects import Effect, Effects, arun_effects, client_call, run_effects
from tq.app.serialization.list_types import GroupResults, distinct
from tq.app.workflows.handles import GroupHandle
from tq.client.ids import to_bytes
from tq.errors import (
    InvalidState,
    NotFound,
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
from tq.util.event_loop import current_loop_library
from tq.worker.attempts.outcomes import is_futile
from tq.worker.context import Context
from tq.worker.durable.suspension import WaitFailure

if TYPE_CHECKING:
    from tq.app.handle import TaskHandle
    from tq.app.workflows.workflow import Workflow

PARTS_HISTORY: Final = 4  # The bit in `parts=` that requests a task's attempt history.
_DEFINITIVE_REASONS: Final = frozenset(reason.name.lower() for reason in IMMEDIATE_UNDO_REASONS)


# ---- Submitting and waiting --------------------------------------------------------------------------


def submit_and_wait(workflow: Workflow[Any], timeout: float | None) -> Any:
    """Submit a workflow and block until its result is available. This implements ``Workflow.result``."""
    if context_for_wait("wait for a task") is not None and current_loop_library():
        raise InvalidState(
            "cannot call `result()` in an `async def` task, because it would block the event loop. Await the "
            "workflow, or use `await workflow.aresult(timeout=...)`."
        )
    return run_effects(_submit_and_wait(workflow, timeout))


async def asubmit_and_wait(workflow: Workflow[Any], timeout: float | None) -> Any:
    """Submit a workflow and await its result. This implements ``Workflow.aresult``."""
    return await arun_effects(_submit_and_wait(workflow, timeout))


def _submit_and_wait(workflow: Workflow[Any], timeout: float | None) -> Effects[Any]:
    """Submit a workflow and return its result.

    Inside a task, the submission and its outcome are recorded. A replay continues from the last recorded stage: it
    returns a stored result, fetches a result that could not be stored, or resumes the wait.
    """
    check_no_outbox(workflow)
    context = context_for_wait("wait for a task")
    if context is None:
        handle = yield Effect(workflow.submit, workflow.asubmit)
        return (yield Effect(partial(handle.result, timeout), partial(handle.aresult, timeout)))
    hint = _runtime_result_hint(workflow.nodes[workflow.last].result_hint)
    operation = DurableOperation(context, workflow.name, digest(b"result\0", *task_keys(workflow)), hint)
    is_recorded = yield from begin_submission(operation, workflow, is_step=True)
    if operation.has_outcome:
        return operation.replay()
    if operation.has_ended:
        return (yield from _fetch_unstored_result(operation, restore_handle(operation, workflow)))
    return (yield from operation.perform(_submit_child(operation, workflow, timeout, is_recorded=is_recorded)))


def _submit_child(
    operation: DurableOperation, workflow: Workflow[Any], timeout: float | None, *, is_recorded: bool
) -> Effects[Any]:
    """Submit a workflow from a running task unless an earlier run did, then wait for its result and record it.

    While this runs, a newly submitted workflow is cancelled if the calling task is. The submission is repeated during a
    broker outage, and the calling task is not suspended until the submission is recorded.
    """
    waits, child_ids = operation.step_log.waits, owned_ids(operation, workflow)
    with waits.owning(*child_ids):
        if is_recorded:
            handle = restore_handle(operation, workflow)
        else:
            submit = partial(submit_and_record, operation, workflow, timeout_ms=to_timeout_ms(timeout), is_awaited=True)
            with waits.working():
                handle = yield from retry_during_outages(operation.step_log, submit)
        value = yield from _wait_durably(operation, handle, timeout, is_own=to_bytes("id", handle.id) in child_ids)
        return _record_result(operation, handle, value)


# ---- Waiting for an existing handle ------------------------------------------------------------------


def current_durable_context() -> Context | None:
    """Return the running task's context if the task already has a step log, otherwise None.

    Only such a task is written to be replayed, so only such a task may be suspended while it waits for a handle.
    """
    context = context_outside_step()
    return None if context is None or context.channel is None or context.step_log is None else context


def wait_for_handle(context: Context, handle: TaskHandle[Any], timeout: float | None) -> Any:
    """Block until an already submitted task or group finishes, allowing the calling task to be suspended."""
    return run_effects(await_result(context, handle, timeout))


async def await_handle(context: Context, handle: TaskHandle[Any], timeout: float | None) -> Any:
    """Await the result of an already submitted task or group, allowing the calling task to be suspended."""
    return await arun_effects(await_result(context, handle, timeout))


def await_result(context: Context, handle: TaskHandle[Any], timeout: float | None) -> Effects[Any]:
    """Return the result of an already submitted task or group from inside a durable task.

    A replay returns the result that is stored in the step history. If the wait ended but its result could not be
    stored, the result is fetched from the broker again. Otherwise, this records the start of the wait and waits.
    """
    name, *hint = _name_and_result_hint(handle)
    operation = DurableOperation(context, name, digest(b"handle\0", to_bytes("id", handle.id)), *hint)
    is_recorded = yield from operation.begin()
    if operation.has_outcome:
        return operation.replay()
    if operation.has_ended:
        return (yield from _fetch_unstored_result(operation, handle))

    def wait() -> Effects[Any]:
        if not is_recorded:
            _record_open_wait(operation, handle, timeout)
        value = yield from _wait_durably(operation, handle, timeout, is_own=False)
        return _record_result(operation, handle, value, is_typed=bool(hint))

    return (yield from operation.perform(wait()))


def _name_and_result_hint(handle: TaskHandle[Any]) -> list[Any]:
    """Return ``[name]`` for the wait's step record, or ``[name, result type]`` if the handle has a result type."""
    if isinstance(handle, GroupHandle):
        return ["group", *([] if handle.returns is None else [_runtime_result_hint(handle.returns)])]
    return ["task"] if handle.definition is None else [handle.definition.name, handle.definition.result_hint]


# ---- Shared helpers ----------------------------------------------------------------------------------


def _wait_durably(
    operation: DurableOperation, handle: TaskHandle[Any], timeout: float | None, *, is_own: bool
) -> Effects[Any]:
    """Wait for the handle's result until it arrives, the timeout elapses or the calling task is suspended.

    The timeout counts from when the wait was first recorded, so it survives replays. If the awaited task's failure
    failed an earlier attempt of the caller, the awaited task is retried and the timeout restarts.

    A later retry of the caller must know which awaited tasks to retry. A failure is therefore noted in
    ``waits.undelivered`` until the task function receives it, and in ``waits.failures`` afterwards.

    ``is_own`` marks a task that the caller submitted, which is cancelled with the caller.
    """
    step_log, id, timeout_ms = operation.step_log, to_bytes("id", handle.id), to_timeout_ms(timeout)
    with step_log.waits.working():
        is_retried = operation.has_failed and (
            yield from retry_during_outages(step_log, partial(_retry_awaited_task, operation, handle))
        )
        if is_retried:
            _record_open_wait(operation, handle, timeout)
        is_resumed = operation.kind is Kind.TASKS and not is_retried
        deadline_ms = operation.ends_ms if is_resumed else None
        if not is_resumed and timeout_ms is not None:
            yield flush_step_log(step_log)
            deadline_ms = step_log.stored_ms + timeout_ms
    source = TaskSource(handle.app, id, is_own=is_own)

    def failure_record() -> bytes:
        return step_record.encode_tasks(
            operation.key, operation.name, [id], None, deadline_ms, has_failed=True, is_open=True
        )

    def finish(winner: int | None) -> Effects[Any]:
        """Return the awaited task's result or raise its error. ``winner`` is None if the timeout came first."""
        step_log.waits.undelivered.pop(operation.key, None)
        # A timeout that failed an earlier attempt does not apply to the retry, which can use a late result.
        if winner is None and not (
            is_resumed
            and source.info is not None
            and (yield from _has_failed_since(operation, handle, deadline_ms or 0))
        ):
            limit = "" if timeout is None else f" after {timeout:.10g} s"
            raise WaitTimeout(
                f"timed out{limit} waiting for {operation.name}, which was not cancelled. Run `tq explain {handle.id}` "
                "to see why it has not finished.",
                detail={"id": handle.id},
            )
        try:
            info = source.info or (yield client_call(handle.app, "wait", id))  # This raises NotFound.
            return (yield from handle.result_from(info))
        except (TaskFailed, TaskCancelled, TaskExpired, TaskSkipped) as error:
            step_log.waits.failures.append(WaitFailure(error, failure_record(), _is_definitive(error)))
            raise

    def has_failed() -> bool:
        return source.info is not None and source.info.state != "completed"

    waits = step_log.waits
    failures_before = len(waits.failures)
    waits.undelivered[operation.key] = lambda: failure_record() if has_failed() else None
    try:
        return (
            yield from watch(
                operation, [source], deadline_ms, lambda winner: retry_during_outages(step_log, partial(finish, winner))
            )
        )
    finally:
        # If another wait failed meanwhile, that failure may have cancelled this wait before it could raise its own
        # task's failure. The entry is then kept, so that a retry of the caller restarts both failed tasks.
        if len(waits.failures) == failures_before or not has_failed():
            waits.undelivered.pop(operation.key, None)


def _fetch_unstored_result(operation: DurableOperation, handle: TaskHandle[Any]) -> Effects[Any]:
    """Fetch a result from the broker again in a replay, because it could not be serialized into the step history.

    The calling task is not suspended during the request, which is repeated until a broker responds.
    """

    def fetch() -> Effects[Any]:
        return (yield from handle.result_from((yield client_call(handle.app, "wait", handle.id))))

    with operation.step_log.waits.working():
        return (yield from retry_during_outages(operation.step_log, fetch))


def _record_open_wait(operation: DurableOperation, handle: TaskHandle[Any], timeout: float | None) -> None:
    """Append the record that a wait for this handle has started, from which its timeout counts."""
    ids = [to_bytes("id", handle.id)]
    operation.append(step_record.encode_tasks(operation.key, operation.name, ids, to_timeout_ms(timeout), is_open=True))


def _record_result(operation: DurableOperation, handle: TaskHandle[Any], value: Any, *, is_typed: bool = True) -> Any:
    """Record that a wait has finished, together with its result if possible, and return the result.

    A result is not stored if the handle has no declared result type (``is_typed`` is False), or if serializing it
    raises ``StepFailed``. For example, a group's results may contain errors. In that case only the end of the wait is
    recorded, unless the history already shows it, and each replay fetches the result again.
    """
    if is_typed:
        try:
            return operation.record_result(value)
        except StepFailed:
            pass
    if operation.is_open:
        operation.append(step_record.encode_tasks(operation.key, operation.name, [to_bytes("id", handle.id)]))
    return value


def _is_definitive(error: TqError) -> bool:
    """Return whether the awaited task's failure is meant to be final: a cancellation, ``Fatal`` or a deadline.

    Other failures can still be fixed and retried. They include running out of attempts, and permanent errors that tq
    raised itself without the application choosing to give up (``is_futile``).
    """
    if isinstance(error, TaskCancelled):
        return True
    return error.detail.get("reason") in _DEFINITIVE_REASONS and not is_futile(str(error.detail.get("error_type")))


def _retry_awaited_task(operation: DurableOperation, handle: TaskHandle[Any]) -> Effects[bool]:
    """Retry the awaited task whose failure failed the calling task, and return whether the wait should restart.

    Retrying the calling task should also retry the awaited task, or the caller would fail again with the same error.

    The caller may instead be running again because its worker died before reporting the failure. The caller then has no
    failed attempt since the wait was recorded, and the awaited task is not retried.
    """
    if not (yield from _has_failed_since(operation, handle, operation.recorded_ms)):
        return False
    try:
        yield Effect(handle.retry, handle.aretry)
    except (InvalidState, NotFound):  # It was already retried, or it was purged.
        pass
    return True


def _has_failed_since(operation: DurableOperation, handle: TaskHandle[Any], since_ms: int) -> Effects[bool]:
    """Return whether an attempt of the calling task has failed at or after this log time."""
    task = yield client_call(handle.app, "get", operation.step_log.context.id, parts=PARTS_HISTORY, linearizable=True)
    return any(
        round((attempt.ended_at or 0) * 1000) >= since_ms for attempt in task.history if attempt.outcome == "failed"
    )


def _runtime_result_hint(hint: Any) -> Any:
    """Convert a workflow's declared result type to the type of the value that the caller receives.

    A group's result is declared as ``GroupResults[A, B]``, but it arrives as a ``list[A | B]``.
    """
    if get_origin(hint) is not GroupResults:
        return hint
    types = distinct(_runtime_result_hint(part) for part in get_args(hint) if part is not Ellipsis)
    # Type checkers reject a union whose members are only known at run time.
    return list[Union[tuple(types)]] if types else list  # type: ignore[misc]  # noqa: UP007
