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

from tq.app.durable.context import LOOK_MS, context_here, goes_on, has_timeout, passing, timeout_ms, waiting_context
from tq.app.durable.effects import Act, Acts, arun, asking, napping, run, settling
from tq.app.durable.step_call import Operation, StepFailed
from tq.app.durable.step_keys import digest
from tq.app.durable.submits import handle_of, own_ids, remember_undos, submitting, task_keys
from tq.app.serialization.list_types import Results, distinct
from tq.app.workflows.handles import GroupHandle
from tq.client.ids import to_bytes
from tq.client.operations.outbox import outbox_here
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
from tq.model.enums import BELIEVED
from tq.model.step_record import Kind
from tq.util.event_loop import loop_here
from tq.worker.attempts.outcomes import is_futile
from tq.worker.context import Context
from tq.worker.durable.suspension import Awaited, Failure

if TYPE_CHECKING:
    from tq.app.handle import TaskHandle
    from tq.app.workflows.workflow import Workflow

HISTORY: Final = 4  # of the parts of a task
LOOKS_MAX: Final = 10  # waits that ask a broker at the same time; each may take a thread
_BELIEVED: Final = frozenset(reason.name.lower() for reason in BELIEVED)


# ---- submitted here ----------------------------------------------------------------------------------------


def result(flow: Workflow[Any], timeout: float | None) -> Any:
    """Submit it and wait for its result."""
    if waiting_context("wait for a task") is not None and loop_here():
        raise InvalidState(
            "cannot call `result()` in an `async def` task, because it would block the event loop. Await the "
            "workflow, or use `await workflow.aresult(timeout=...)`."
        )
    return run(_result_of_flow(flow, timeout))


async def aresult(flow: Workflow[Any], timeout: float | None) -> Any:
    return await arun(_result_of_flow(flow, timeout))


def _result_of_flow(flow: Workflow[Any], timeout: float | None) -> Acts[Any]:
    if outbox_here() is not None:
        raise InvalidState(
            f"cannot submit {flow.name} and wait for it inside a transaction with an outbox, because it starts only "
            "after the commit. Call submit() here, and wait for the handle after the relay has delivered the task."
        )
    context = waiting_context("wait for a task")
    if context is None:
        handle = yield Act(flow.submit, flow.asubmit)
        return (yield Act(partial(handle.result, timeout), partial(handle.aresult, timeout)))
    hint = _returns(flow.nodes[flow.last].returns)
    one = Operation(context, flow.name, digest(b"result\0", *task_keys(flow)), hint)
    yield from goes_on(one)
    is_known = one.is_known()
    remember_undos(one, flow, is_known=is_known)
    if one.has_ended:
        return (yield from passing(one))
    own = own_ids(one, flow)
    with one, one.memory.waits.owning(*own):
        if is_known:
            handle = handle_of(one, flow)
        else:
            handle = yield from submitting(one, flow, for_ms=timeout_ms(timeout), is_awaited=True)
        value = yield from _awaiting(one, handle, timeout, is_own=to_bytes("id", handle.id) in own)
        return _ended(one, handle, value)


# ---- submitted before --------------------------------------------------------------------------------------


def gives_way() -> Context | None:
    """Of the function that runs here, if it remembers: only such a one may run again because it waits."""
    context = context_here()
    return None if context is None or context.channel is None or context.memory is None else context


def result_of(context: Context, handle: TaskHandle[Any], timeout: float | None) -> Any:
    return run(_result_of_handle(context, handle, timeout))


async def aresult_of(context: Context, handle: TaskHandle[Any], timeout: float | None) -> Any:
    return await arun(_result_of_handle(context, handle, timeout))


def _result_of_handle(context: Context, handle: TaskHandle[Any], timeout: float | None) -> Acts[Any]:
    name, *hint = _declared(handle)
    one = Operation(context, name, digest(b"handle\0", to_bytes("id", handle.id)), *hint)
    yield from goes_on(one)
    is_known = one.is_known()
    if one.has_ended:
        return (yield from passing(one))
    with one:
        if not is_known:
            ids = [to_bytes("id", handle.id)]
            one.memory.write(step_record.tasks(one.key, one.name, ids, timeout_ms(timeout), is_open=True))
        value = yield from _awaiting(one, handle, timeout, is_own=False)
        return _ended(one, handle, value, is_typed=bool(hint))


def _declared(handle: TaskHandle[Any]) -> list[Any]:
    """Its name, and the type of its result if that is known here."""
    if isinstance(handle, GroupHandle):
        return ["group", *([] if handle.returns is None else [_returns(handle.returns)])]
    return ["task"] if handle.definition is None else [handle.definition.name, handle.definition.result_hint]


# ---- both --------------------------------------------------------------------------------------------------


def _awaiting(one: Operation, handle: TaskHandle[Any], timeout: float | None, *, is_own: bool) -> Acts[Any]:
    """Its result. The time-out counts from when the wait was remembered; anew if what had failed it is retried."""
    memory, id, for_ms = one.memory, to_bytes("id", handle.id), timeout_ms(timeout)
    is_anew = one.has_failed and (yield from _retrying(one, handle))
    if is_anew:
        memory.write(step_record.tasks(one.key, one.name, [id], for_ms, is_open=True))
    if one.kind is Kind.TASKS and not is_anew:
        ends_ms = one.ends_ms
    else:
        yield settling(memory)
        ends_ms = None if for_ms is None else memory.stored_ms + for_ms
    with memory.waits.awaiting(Awaited({id: is_own}, ends_ms, has_timeout())):
        while True:
            left_ms = LOOK_MS if ends_ms is None else max(0, ends_ms - memory.log_ms)
            look_ms = min(LOOK_MS, left_ms, LOOK_MS if memory.waits.patience_ms is None else memory.waits.patience_ms)
            if memory.waits.looks >= LOOKS_MAX and look_ms:
                yield napping(memory, look_ms / 1000)
                memory.waits.check_patience()
                continue
            memory.waits.looks += 1
            try:
                seconds = look_ms / 1000
                return (yield Act(partial(handle.result_here, seconds), partial(handle.aresult_here, seconds)))
            except (TaskFailed, TaskCancelled, TaskExpired, TaskSkipped) as error:
                row = step_record.tasks(one.key, one.name, [id], None, ends_ms, has_failed=True, is_open=True)
                memory.waits.failures.append(Failure(error, row, _is_over(error)))
                raise
            except WaitTimeout:
                if not left_ms:
                    raise WaitTimeout(
                        f"timed out after {timeout:.10g} s waiting for {one.name}, which was not cancelled. Run `tq "
                        f"explain {handle.id}` to see why it has not finished.",
                        detail={"id": handle.id},
                    ) from None
            finally:
                memory.waits.looks -= 1
            memory.waits.check_patience()


def _ended(one: Operation, handle: TaskHandle[Any], value: Any, *, is_typed: bool = True) -> Any:
    """Its result is remembered. If it cannot be, as errors of a group whose types nobody has declared, that it has
    ended is: each run asks for it again."""
    if is_typed:
        try:
            return one.returned(value)
        except StepFailed:
            pass
    if one.is_open:
        one.memory.write(step_record.tasks(one.key, one.name, [to_bytes("id", handle.id)]))
    return value


def _is_over(error: TqError) -> bool:
    """Somebody has said so of what was waited for."""
    if isinstance(error, TaskCancelled):
        return True
    return error.detail.get("reason") in _BELIEVED and not is_futile(str(error.detail.get("error_type")))


def _retrying(one: Operation, handle: TaskHandle[Any]) -> Acts[bool]:
    """It had failed the function. Whether that was retried since, and so is this now: not if its worker died before it
    could say so."""
    task = yield asking(handle.app, "get", one.memory.context.id, parts=HISTORY, linearizable=True)
    ends = [attempt.ended_at or 0 for attempt in task.history if attempt.outcome == "failed"]
    if all(round(end * 1000) < one.known_ms for end in ends):
        return False
    try:
        yield Act(handle.retry, handle.aretry)
    except (InvalidState, NotFound):  # somebody did it already, or it is gone
        pass
    return True


def _returns(hint: Any) -> Any:
    """As results come: those of a group as a list."""
    if get_origin(hint) is not Results:
        return hint
    types = distinct(_returns(part) for part in get_args(hint) if part is not Ellipsis)
    return list[Union[tuple(types)]] if types else list  # type: ignore[misc]  # noqa: UP007 - of any objects
