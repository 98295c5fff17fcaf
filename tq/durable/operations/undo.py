"""Compensations (undo tasks): checks their declarations, and lets one read the result of its step.

That result is in another task's step log, which no longer changes. Each compensation would have to read all of it,
so long ones are indexed once per process.
"""

from typing import Final, NamedTuple

from tq import limits
from tq.calls.effects import Effects, client_call
from tq.calls.interfaces import AppInterface
from tq.client.operations.steps import StepInfo
from tq.client.sync_client import Client
from tq.durable.context import DurableContext
from tq.errors import InvalidRequest, NotFound
from tq.model.enums import RUN_AGAIN_HEADER, STEP_HEADER
from tq.util.interrupt_safe import new_lock

CACHED_STEPS_MIN: Final = 20
CACHED_BYTES_MAX: Final = 4 * limits.MIB  # Per task.
CACHED_TASKS_MAX: Final = 8
CACHED_MS: Final = limits.MINUTE_MS  # Much less than the time after which a purged task's ID can be reused.


class _CachedSteps(NamedTuple):
    """The steps from ``_index_steps``, with the client that read them, because a process can use several clusters."""

    client: object
    expires_ms: int
    steps: dict[str, StepInfo]


_cached_steps: Final[dict[bytes, _CachedSteps]] = {}  # By task ID, oldest first.
_lock: Final = new_lock()


def is_undo(context: DurableContext) -> bool:
    """Return whether the running task is the compensation of a step.

    Such a task has a header with the step's ID, and depends on the task that ran the step (``context.inputs``).
    """
    return context.inputs is not None and STEP_HEADER in context.headers


def find_compensated_step(app: AppInterface, context: DurableContext) -> Effects[list[StepInfo]]:
    """Return a list with the step that the running compensation undoes, or an empty list if it has no result.

    The step is in the history of the task that ran it (the parent), and is found by the compensation's ID.
    """
    assert context.inputs is not None
    _parameter, parent_id, *_ = context.inputs.rows[0]
    undo_ids = yield from _find_undo_ids(app, context)
    now_ms = 0 if context.channel is None else context.channel.now_ms()
    cached = _cached_steps.get(parent_id)
    if cached is not None and cached.client is app.client and now_ms < cached.expires_ms:
        steps = cached.steps
    else:
        steps, entry_count = yield from _index_steps(app, parent_id)
        if (
            entry_count >= CACHED_STEPS_MIN
            and sum(len(step.result or b"") for step in steps.values()) <= CACHED_BYTES_MAX
        ):
            with _lock:
                # Remove any old entry first, so that the new one is last in the dict. The first entry is evicted.
                _cached_steps.pop(parent_id, None)
                _cached_steps[parent_id] = _CachedSteps(app.client, now_ms + CACHED_MS, steps)
                if len(_cached_steps) > CACHED_TASKS_MAX:
                    del _cached_steps[next(iter(_cached_steps))]
    return [steps[id] for id in undo_ids if id in steps][:1]


def _index_steps(app: AppInterface, task_id: bytes) -> Effects[tuple[dict[str, StepInfo], int]]:
    """Read a task's whole step history. Return the completed steps by compensation ID, and the number of entries read.

    A step names its compensation in the record of its start, and stores its result in a later record. Steps without a
    result are left out. If a step was started again with other arguments, the result belongs to its last compensation.
    """
    undo_ids: dict[str, str] = {}  # By step key, the compensations of steps whose result has not been seen yet.
    steps: dict[str, StepInfo] = {}
    cursor, entry_count = None, 0
    while True:
        page = yield from client_call(app, Client.steps, task_id, cursor=cursor)
        entry_count += len(page.steps)
        for step in page.steps:
            if step.undo is not None and step.kind == "step":
                undo_ids[step.key] = step.undo
            if step.result is not None and step.key in undo_ids:
                steps[undo_ids.pop(step.key)] = step
        if page.cursor is None:
            return steps, entry_count
        cursor = page.cursor


def _find_undo_ids(app: AppInterface, context: DurableContext) -> Effects[set[str]]:
    """Return the ID of the running compensation, and the IDs of the earlier compensations that it reruns.

    ``run_again`` gives a compensation a new ID, but the step's record still names the original one.
    """
    # A task that ``run_again`` created has the ID of the task that it reruns in this header.
    ids, previous_id = {context.id}, context.headers.get(RUN_AGAIN_HEADER)
    while previous_id is not None and previous_id not in ids:
        ids.add(previous_id)
        try:
            task = yield from client_call(app, Client.get, previous_id)
        except NotFound:
            break
        previous_id = task.headers.get(RUN_AGAIN_HEADER)
    return ids


# ---- Invalid compensations ---------------------------------------------------------------------------


RESOURCE_ADVICE: Final = (
    "A compensation is a task that receives all of its step's arguments, so they must be serializable and fit its "
    "parameters. To use a resource, make the step a method of the resource's class, and give the compensation its own "
    "`resource()` parameter."
)


def check_undo(work_name: str, undo: object) -> None:
    """Raise ``InvalidRequest`` if the compensation of a step or child that is about to start is not a task.

    A declaration is not checked, because its module must still import, and because a lazy proxy may not resolve yet.
    """
    if not hasattr(undo, "spec"):
        advice = f"Declare the compensation of {work_name} with `@app.task`"
        raise InvalidRequest.of("undo", undo, f"must be a task, because a worker runs it later. {advice}")


def unfit_arguments_error(step_name: str, undo_name: str, cause: InvalidRequest) -> InvalidRequest:
    """Return the error for a step whose arguments its compensation has rejected with ``cause``."""
    return InvalidRequest(
        f"cannot start step {step_name}, because its compensation {undo_name} cannot receive its arguments: "
        f"{cause.message.removesuffix('.')}. {RESOURCE_ADVICE}",
        detail=cause.detail,
    )
