"""How a function waits for tasks, groups and promises: here for a moment, then without a worker.

Theory. A wait that is short costs nothing but itself. When nothing but waits has gone on for a while, the function is
*put aside*: its waits raise Stopped, and the worker says what they are for. The first of these to end has the function
run again, which passes what it did and asks here anew.

How a wait ended is remembered like a step's error, once the function goes on after it: a task that failed may be
retried, and one that came too late may have come since.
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

PARTS_HISTORY: Final = 4  # of the parts of a task
CONCURRENT_POLLS_MAX: Final = 10  # waits that ask a broker at the same time; each may take a thread
_DEFINITIVE_REASONS: Final = frozenset(reason.name.lower() for reason in IMMEDIATE_UNDO_REASONS)


# ---- submitted here ----------------------------------------------------------------------------------------


def submit_and_wait(flow: Workflow[Any], timeout: float | None) -> Any:
    """Submit it and wait for its result."""
    if context_for_wait("wait for a task") is not None and current_loop_library():
        raise InvalidState(
            "cannot call `result()` in an `async def` task, because it would block the event loop. Await the "
            "workflow, or use `await workflow.aresult(timeout=...)`."
        )
    return run_effects(_submit_and_wait(flow, timeout))


async def asubmit_and_wait(flow: Workflow[Any], timeout: float | None) -> Any:
    return await arun_effects(_submit_and_wait(flow, timeout))


def _submit_and_wait(flow: Workflow[Any], timeout: float | None) -> Effects[Any]:
    if current_outbox() is not None:
        raise InvalidState(
            f"cannot submit {flow.name} and wait for it inside a transaction with an outbox, because it starts only "
            "after the commit. Call submit() here, and wait for the handle after the relay has delivered the task."
        )
    context = context_for_wait("wait for a task")
    if context is None:
        handle = yield Effect(flow.submit, flow.asubmit)
        return (yield Effect(partial(handle.result, timeout), partial(handle.aresult, timeout)))
    hint = _runtime_result_hint(flow.nodes[flow.last].result_hint)
    one = DurableOperation(context, flow.name, digest(b"result\0", *task_keys(flow)), hint)
    yield from record_seen_errors(one)
    is_known = one.find_record()
    record_undos(one, flow, is_known=is_known)
    if one.has_outcome:
        return (yield from replay_outcome(one))
    own = owned_ids(one, flow)
    with one, one.step_log.waits.owning(*own):
        if is_known:
            handle = restore_handle(one, flow)
        else:
            handle = yield from submit_and_record(one, flow, for_ms=to_timeout_ms(timeout), is_awaited=True)
        value = yield from _wait_durably(one, handle, timeout, is_own=to_bytes("id", handle.id) in own)
        return _record_result(one, handle, value)


# ---- submitted before --------------------------------------------------------------------------------------


def current_durable_context() -> Context | None:
    """Of the function that runs here, if it remembers: only such a one may run again because it waits."""
    context = context_outside_step()
    return None if context is None or context.channel is None or context.memory is None else context


def wait_for_handle(context: Context, handle: TaskHandle[Any], timeout: float | None) -> Any:
    return run_effects(_wait_for_handle(context, handle, timeout))


async def await_handle(context: Context, handle: TaskHandle[Any], timeout: float | None) -> Any:
    return await arun_effects(_wait_for_handle(context, handle, timeout))


def _wait_for_handle(context: Context, handle: TaskHandle[Any], timeout: float | None) -> Effects[Any]:
    name, *hint = _name_and_result_hint(handle)
    one = DurableOperation(context, name, digest(b"handle\0", to_bytes("id", handle.id)), *hint)
    yield from record_seen_errors(one)
    is_known = one.find_record()
    if one.has_outcome:
        return (yield from replay_outcome(one))
    with one:
        if not is_known:
            ids = [to_bytes("id", handle.id)]
            one.step_log.append(step_record.encode_tasks(one.key, one.name, ids, to_timeout_ms(timeout), is_open=True))
        value = yield from _wait_durably(one, handle, timeout, is_own=False)
        return _record_result(one, handle, value, is_typed=bool(hint))


def _name_and_result_hint(handle: TaskHandle[Any]) -> list[Any]:
    """Its name, and the type of its result if that is known here."""
    if isinstance(handle, GroupHandle):
        return ["group", *([] if handle.returns is None else [_runtime_result_hint(handle.returns)])]
    return ["task"] if handle.definition is None else [handle.definition.name, handle.definition.result_hint]


# ---- both --------------------------------------------------------------------------------------------------


def _wait_durably(
    one: DurableOperation, handle: TaskHandle[Any], timeout: float | None, *, is_own: bool
) -> Effects[Any]:
    """Its result. The time-out counts from when the wait was remembered; anew if what had failed it is retried."""
    memory, id, for_ms = one.step_log, to_bytes("id", handle.id), to_timeout_ms(timeout)
    is_anew = one.has_failed and (yield from _retry_awaited_task(one, handle))
    if is_anew:
        memory.append(step_record.encode_tasks(one.key, one.name, [id], for_ms, is_open=True))
    if one.kind is Kind.TASKS and not is_anew:
        ends_ms = one.ends_ms
    else:
        yield flush_step_log(memory)
        ends_ms = None if for_ms is None else memory.stored_ms + for_ms
    with memory.waits.awaiting(ActiveWait({id: is_own}, ends_ms, has_loop_timeout())):
        while True:
            left_ms = SUSPEND_POLL_MS if ends_ms is None else max(0, ends_ms - memory.log_ms)
            look_ms = min(
                SUSPEND_POLL_MS,
                left_ms,
                SUSPEND_POLL_MS if memory.waits.suspend_in_ms is None else memory.waits.suspend_in_ms,
            )
            if memory.waits.active_polls >= CONCURRENT_POLLS_MAX and look_ms:
                yield pause(memory, look_ms / 1000)
                memory.waits.suspend_if_idle()
                continue
            memory.waits.active_polls += 1
            try:
                seconds = look_ms / 1000
                return (yield Effect(partial(handle.result_here, seconds), partial(handle.aresult_here, seconds)))
            except (TaskFailed, TaskCancelled, TaskExpired, TaskSkipped) as error:
                row = step_record.encode_tasks(one.key, one.name, [id], None, ends_ms, has_failed=True, is_open=True)
                memory.waits.failures.append(WaitFailure(error, row, _is_definitive(error)))
                raise
            except WaitTimeout:
                if not left_ms:
                    raise WaitTimeout(
                        f"timed out after {timeout:.10g} s waiting for {one.name}, which was not cancelled. Run `tq "
                        f"explain {handle.id}` to see why it has not finished.",
                        detail={"id": handle.id},
                    ) from None
            finally:
                memory.waits.active_polls -= 1
            memory.waits.suspend_if_idle()


def _record_result(one: DurableOperation, handle: TaskHandle[Any], value: Any, *, is_typed: bool = True) -> Any:
    """Its result is remembered. If it cannot be, as errors of a group whose types nobody has declared, that it has
    ended is: each run asks for it again."""
    if is_typed:
        try:
            return one.record_result(value)
        except StepFailed:
            pass
    if one.is_open:
        one.step_log.append(step_record.encode_tasks(one.key, one.name, [to_bytes("id", handle.id)]))
    return value


def _is_definitive(error: TqError) -> bool:
    """Somebody has said so of what was waited for."""
    if isinstance(error, TaskCancelled):
        return True
    return error.detail.get("reason") in _DEFINITIVE_REASONS and not is_futile(str(error.detail.get("error_type")))


def _retry_awaited_task(one: DurableOperation, handle: TaskHandle[Any]) -> Effects[bool]:
    """It had failed the function. Whether that was retried since, and so is this now: not if its worker died before it
    could say so."""
    task = yield client_call(handle.app, "get", one.step_log.context.id, parts=PARTS_HISTORY, linearizable=True)
    ends = [attempt.ended_at or 0 for attempt in task.history if attempt.outcome == "failed"]
    if all(round(end * 1000) < one.recorded_ms for end in ends):
        return False
    try:
        yield Effect(handle.retry, handle.aretry)
    except (InvalidState, NotFound):  # somebody did it already, or it is gone
        pass
    return True


def _runtime_result_hint(hint: Any) -> Any:
    """As results come: those of a group as a list."""
    if get_origin(hint) is not GroupResults:
        return hint
    types = distinct(_runtime_result_hint(part) for part in get_args(hint) if part is not Ellipsis)
    return list[Union[tuple(types)]] if types else list  # type: ignore[misc]  # noqa: UP007 - of any objects
