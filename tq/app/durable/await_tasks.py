"""Durable waits for tasks, groups and promises.

A wait first polls the broker while the task keeps its worker slot, so a short wait costs nothing extra. Once the task
has done nothing but wait for a while, it is suspended: its waits raise ``Stopped``, and the worker reports what they
were waiting for. As soon as one of those finishes, the task is replayed, reaches the wait again and resumes polling.

A wait that fails or times out is recorded like a step's error, once the task function continues past it. Replays need
that record, because the awaited task may have been retried or may have finished in the meantime.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final, Union, get_args, get_origin

from tq.app.durable.context import (
    SUSPEND_POLL_MS,
    context_for_wait,
    context_outside_step,
    has_loop_timeout,
    record_seen_errors,
    replay_outcome,
    to_timeout_ms,
)
from tq.app.durable.effects import flush_step_log, pause
from tq.app.durable.step_call import DurableOperation, StepFailed
from tq.app.durable.step_keys import digest
from tq.app.durable.submits import owned_ids, record_undos, restore_handle, submit_and_record, task_keys
from tq.app.effects import Effect, Effects, arun_effects, client_call, run_effects
from tq.app.serialization.list_types import GroupResults, distinct
from tq.app.workflows.handles import GroupHandle
from tq.client.ids import to_bytes
from tq.client.operations.outbox import current_outbox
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
from tq.worker.durable.suspension import ActiveWait, WaitFailure

if TYPE_CHECKING:
    from tq.app.handle import TaskHandle
    from tq.app.workflows.workflow import Workflow

PARTS_HISTORY: Final = 4  # The bit in `parts=` that requests a task's attempt history.
CONCURRENT_POLLS_MAX: Final = 10  # Limited because each poll may occupy a thread.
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
    """Submit a workflow and return its result. Inside a task, a replay reuses the recorded submission or outcome."""
    if current_outbox() is not None:
        raise InvalidState(
            f"cannot submit {workflow.name} and wait for it inside a transaction with an outbox, because it starts only "
            "after the commit. Call submit() here, and wait for the handle after the relay has delivered the task."
        )
    context = context_for_wait("wait for a task")
    if context is None:
        handle = yield Effect(workflow.submit, workflow.asubmit)
        return (yield Effect(partial(handle.result, timeout), partial(handle.aresult, timeout)))
    hint = _runtime_result_hint(workflow.nodes[workflow.last].result_hint)
    operation = DurableOperation(context, workflow.name, digest(b"result\0", *task_keys(workflow)), hint)
    yield from record_seen_errors(operation)
    is_recorded = operation.find_record()
    record_undos(operation, workflow, is_recorded=is_recorded)
    if operation.has_outcome:
        return (yield from replay_outcome(operation))
    child_ids = owned_ids(operation, workflow)
    with operation, operation.step_log.waits.owning(*child_ids):
        if is_recorded:
            handle = restore_handle(operation, workflow)
        else:
            handle = yield from submit_and_record(
                operation, workflow, timeout_ms=to_timeout_ms(timeout), is_awaited=True
            )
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
    return run_effects(_wait_for_handle(context, handle, timeout))


async def await_handle(context: Context, handle: TaskHandle[Any], timeout: float | None) -> Any:
    """Await the result of an already submitted task or group, allowing the calling task to be suspended."""
    return await arun_effects(_wait_for_handle(context, handle, timeout))


def _wait_for_handle(context: Context, handle: TaskHandle[Any], timeout: float | None) -> Effects[Any]:
    """Return a handle's result, either by replaying the recorded outcome or by recording a wait and waiting."""
    name, *hint = _name_and_result_hint(handle)
    operation = DurableOperation(context, name, digest(b"handle\0", to_bytes("id", handle.id)), *hint)
    yield from record_seen_errors(operation)
    is_recorded = operation.find_record()
    if operation.has_outcome:
        return (yield from replay_outcome(operation))
    with operation:
        if not is_recorded:
            ids = [to_bytes("id", handle.id)]
            operation.step_log.append(
                step_record.encode_tasks(operation.key, operation.name, ids, to_timeout_ms(timeout), is_open=True)
            )
        value = yield from _wait_durably(operation, handle, timeout, is_own=False)
        return _record_result(operation, handle, value, is_typed=bool(hint))


def _name_and_result_hint(handle: TaskHandle[Any]) -> list[Any]:
    """Return ``[name]`` for the wait's step record, or ``[name, result type]`` if the handle has a result type."""
    if isinstance(handle, GroupHandle):
        return ["group", *([] if handle.returns is None else [_runtime_result_hint(handle.returns)])]
    return ["task"] if handle.definition is None else [handle.definition.name, handle.definition.result_hint]


# ---- Shared helpers ----------------------------------------------------------------------------------


def _wait_durably(
    operation: DurableOperation, handle: TaskHandle[Any], timeout: float | None, *, is_own: bool
) -> Effects[Any]:
    """Poll for the handle's result until it arrives, the timeout elapses or the calling task is suspended.

    The timeout counts from when the wait was first recorded, so it survives replays. It restarts if the awaited task
    had failed and is now retried. ``is_own`` marks a task that the caller submitted, which is cancelled with the
    caller.
    """
    step_log, id, timeout_ms = operation.step_log, to_bytes("id", handle.id), to_timeout_ms(timeout)
    is_retried = operation.has_failed and (yield from _retry_awaited_task(operation, handle))
    if is_retried:
        step_log.append(step_record.encode_tasks(operation.key, operation.name, [id], timeout_ms, is_open=True))
    if operation.kind is Kind.TASKS and not is_retried:
        deadline_ms = operation.ends_ms
    else:
        yield flush_step_log(step_log)
        deadline_ms = None if timeout_ms is None else step_log.stored_ms + timeout_ms
    with step_log.waits.awaiting(ActiveWait({id: is_own}, deadline_ms, has_loop_timeout())):
        while True:
            left_ms = SUSPEND_POLL_MS if deadline_ms is None else max(0, deadline_ms - step_log.log_ms)
            poll_ms = min(
                SUSPEND_POLL_MS,
                left_ms,
                SUSPEND_POLL_MS if step_log.waits.suspend_in_ms is None else step_log.waits.suspend_in_ms,
            )
            if step_log.waits.active_polls >= CONCURRENT_POLLS_MAX and poll_ms:
                yield pause(step_log, poll_ms / 1000)
                step_log.waits.suspend_if_idle()
                continue
            step_log.waits.active_polls += 1
            try:
                seconds = poll_ms / 1000
                return (yield Effect(partial(handle.result_here, seconds), partial(handle.aresult_here, seconds)))
            except (TaskFailed, TaskCancelled, TaskExpired, TaskSkipped) as error:
                record = step_record.encode_tasks(
                    operation.key, operation.name, [id], None, deadline_ms, has_failed=True, is_open=True
                )
                step_log.waits.failures.append(WaitFailure(error, record, _is_definitive(error)))
                raise
            except WaitTimeout:
                if not left_ms:
                    raise WaitTimeout(
                        f"timed out after {timeout:.10g} s waiting for {operation.name}, which was not cancelled. Run `tq "
                        f"explain {handle.id}` to see why it has not finished.",
                        detail={"id": handle.id},
                    ) from None
            finally:
                step_log.waits.active_polls -= 1
            step_log.waits.suspend_if_idle()


def _record_result(operation: DurableOperation, handle: TaskHandle[Any], value: Any, *, is_typed: bool = True) -> Any:
    """Record that a wait has finished, together with its result if possible, and return the result.

    Some results cannot be serialized, such as the errors in a group whose result type is not declared. In that case
    only the end of the wait is recorded, and each replay fetches the result again.
    """
    if is_typed:
        try:
            return operation.record_result(value)
        except StepFailed:
            pass
    if operation.is_open:
        operation.step_log.append(step_record.encode_tasks(operation.key, operation.name, [to_bytes("id", handle.id)]))
    return value


def _is_definitive(error: TqError) -> bool:
    """Return whether the awaited task ended in a way that is meant to be final: a cancellation, ``Fatal`` or a
    deadline.

    Other failures, such as running out of attempts, can still be fixed and retried.
    """
    if isinstance(error, TaskCancelled):
        return True
    return error.detail.get("reason") in _DEFINITIVE_REASONS and not is_futile(str(error.detail.get("error_type")))


def _retry_awaited_task(operation: DurableOperation, handle: TaskHandle[Any]) -> Effects[bool]:
    """Retry the awaited task whose failure failed the calling task, and return whether the wait should restart.

    This applies only if the calling task was itself retried after that failure. If its worker died before reporting the
    failure, the history has no later failed attempt, and the awaited task is left alone.
    """
    task = yield client_call(handle.app, "get", operation.step_log.context.id, parts=PARTS_HISTORY, linearizable=True)
    failure_times = [attempt.ended_at or 0 for attempt in task.history if attempt.outcome == "failed"]
    if all(round(failed_at * 1000) < operation.recorded_ms for failed_at in failure_times):
        return False
    try:
        yield Effect(handle.retry, handle.aretry)
    except (InvalidState, NotFound):  # It was already retried, or it was purged.
        pass
    return True


def _runtime_result_hint(hint: Any) -> Any:
    """Replace the ``GroupResults`` placeholder in a type hint with the list type that the caller receives."""
    if get_origin(hint) is not GroupResults:
        return hint
    types = distinct(_runtime_result_hint(part) for part in get_args(hint) if part is not Ellipsis)
    # The members are computed.
    return list[Union[tuple(types)]] if types else list  # type: ignore[misc]  # noqa: UP007
