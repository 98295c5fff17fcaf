"""Gives the arguments of a new submission to the holder of its unique key, if that task is waiting for a retry.

Such a submission is a *correction*. Without this rule, a task that fails because of its arguments would absorb every
correction until it has used all its attempts. The response is still that of a duplicate.

A task whose arguments describe unfinished work keeps them. That work is a step, a checkpoint, a later run after
continue-as-new, or the subject of a compensation or hook. A scheduled run, a compensation or a rerun has no newer
arguments, so it corrects nothing.

A correction with a start time makes its holder a delayed task, which later submissions cannot postpone before it has
run. Otherwise, a steady stream of delayed submissions would keep the task from ever running again.

Rejected alternative: ending the holder and creating a new task. A failed attempt may have had its effect, and a new ID
would defeat the idempotency key that the task has derived from ``current().id``.
"""

from typing import Final, NamedTuple

from tq import limits
from tq.errors import Backpressure, Conflict, InvalidRequest, PayloadTooLarge, to_wire
from tq.model.enums import (
    CRON_HEADER,
    HOOK_HEADER,
    POSITIONAL_HEADER,
    RUN_AGAIN_HEADER,
    RUN_HEADER,
    STEP_HEADER,
    VARIABLE_PAYLOAD_HEADER,
    EventKind,
    SubmitOutcome,
)
from tq.model.owners import with_inherited
from tq.model.positions import SUBMIT_ITEM_ID, SUBMIT_ITEM_OUTCOME
from tq.model.task_spec import Spec, encode_with, options_of, parse
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.durable import compensated_children, step_log
from tq.statemachine.log_formats import CORRECTIONS_FORMAT
from tq.statemachine.tasks import start_times
from tq.statemachine.tasks.duplicates import SubmitItem, find_timed_holder
from tq.statemachine.tasks.stored_specs import replace_spec
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import emit, load, must_load, save, to_rescheduled
from tq.statemachine.workflows.inputs import read_inputs
from tq.store.tables import Table

_OWN_HEADER_PREFIX: Final = "tq-"
_CALL_HEADERS: Final = (POSITIONAL_HEADER, VARIABLE_PAYLOAD_HEADER)  # tq's other headers describe the task.
_UNFINISHED_WORK_HEADERS: Final = frozenset({RUN_HEADER, STEP_HEADER, HOOK_HEADER})
_NOT_CORRECTING_HEADERS: Final = frozenset({CRON_HEADER, STEP_HEADER, RUN_AGAIN_HEADER})


class Correction(NamedTuple):
    """A validated correction, with the holder's stored spec, its new encoding, and the submission's start time."""

    old: Spec
    new: bytes
    start_ms: int


Corrections = dict[bytes, Correction]
"""The latest correction that a batch has for each task, by ID."""


def validate(ctx: ApplyContext, corrections: Corrections, spec: Spec, duplicate: SubmitItem) -> SubmitItem:
    """Return the response item of a submission whose unique key is taken, and collect its correction, if it is one."""
    if ctx.state_format < CORRECTIONS_FORMAT or duplicate[SUBMIT_ITEM_OUTCOME] != SubmitOutcome.DUPLICATE:
        return duplicate
    task = load(ctx, duplicate[SUBMIT_ITEM_ID])
    if task is None or not _may_correct(ctx, spec, task):
        return duplicate
    if ctx.is_read_budget_spent and task.spec_bytes > len(spec.payload) + limits.MIB:
        busy = stored_text.READ_LIMIT_REACHED().to_error(Backpressure, retry_after=0)
        return [int(SubmitOutcome.QUEUE_FULL), None, None, to_wire(busy)]
    raw = ctx.txn.get(Table.SPECS, task.id) or b""
    ctx.add_cost(len(raw))
    old = parse(raw)
    if _UNFINISHED_WORK_HEADERS & dict(old.headers).keys():
        return duplicate
    if (old.payload, old.content_type) == (spec.payload, spec.content_type):
        corrections.pop(task.id, None)
        return duplicate
    start_ms = ctx.time_ms + spec.delay_ms if spec.not_before_ms is None else spec.not_before_ms
    if _postpones(ctx, task, start_ms) and start_times.read_update(ctx.txn, task) > task.started_ms:
        return duplicate
    if (obstacle := _find_obstacle(ctx, task, old, spec, start_ms)) is not None:
        error = stored_text.CORRECTION_REJECTED(obstacle, holder=task.id.hex()).to_error(Conflict, field="unique")
        return [int(SubmitOutcome.CONFLICT), int(task.state), task.id, to_wire(error)]
    new = encode_with(_with_call(old, spec), options_of(raw))
    try:
        parse(new)  # The headers of both tasks together can exceed a limit.
    except (InvalidRequest, PayloadTooLarge) as invalid:
        return [int(SubmitOutcome.INVALID), None, None, to_wire(invalid)]
    corrections[task.id] = Correction(old, new, start_ms)
    return duplicate


def apply(ctx: ApplyContext, corrections: Corrections) -> None:
    """Store the corrections of an accepted batch. Call this before its new tasks can change the holders."""
    for id, (old, new, start_ms) in corrections.items():
        task = must_load(ctx, id)
        replace_spec(ctx, task, old, new)
        save(ctx, task)
        if start_ms > ctx.time_ms:  # The new arguments must not run before their own `delay` or `not_before`.
            start_times.save_update(ctx.txn, task, start_ms)
        if _postpones(ctx, task, start_ms):
            to_rescheduled(ctx, task, start_ms, task.priority)
            emit(ctx, EventKind.SCHEDULED, task, start_ms)


def _postpones(ctx: ApplyContext, task: Task, start_ms: int) -> bool:
    return start_ms > ctx.time_ms and (start_ms > task.due_ms or task.is_awaiting_predecessor)


def _may_correct(ctx: ApplyContext, spec: Spec, task: Task) -> bool:
    assert spec.unique is not None
    return (
        spec.unique_ms is None
        and not step_log.has_work(ctx.txn, task)
        and not _NOT_CORRECTING_HEADERS & dict(spec.headers).keys()
        and history.is_awaiting_retry(ctx, task)
        and find_timed_holder(ctx.txn, spec.unique[0], ctx.time_ms) is None
    )


def _find_obstacle(ctx: ApplyContext, task: Task, old: Spec, spec: Spec, start_ms: int) -> stored_text.Message | None:
    """Return why the holder cannot run the submission's arguments as the submitter has asked, or None."""
    old_keys = _list_keys(old)
    differing = [name for name, key in _list_keys(spec).items() if key != old_keys[name]]
    if spec.idempotency_key is not None:  # The holder's own key would have made the submission a repeat.
        differing.append("idempotency_key")
    if differing:
        return stored_text.CORRECTION_KEYS(options=", ".join([f"`{name}`" for name in differing]))
    if spec.depends_on or read_inputs(ctx.txn, task.id):
        return stored_text.CORRECTION_DEPENDS()
    if compensated_children.has_compensation(ctx.txn, task, ctx.undo_cache):
        return stored_text.CORRECTION_HAS_UNDO()
    if 0 < task.deadline_ms <= start_ms:
        return stored_text.CORRECTION_TOO_LATE()
    return None


def _list_keys(spec: Spec) -> dict[str, object]:
    """Return the options that decide where and alongside which other tasks a call may run, by name."""
    return {
        "queue": spec.queue,
        "order_key": spec.order_key,
        "concurrency_key": spec.concurrency_key and spec.concurrency_key[0],
        "rate_key": spec.rate_key and spec.rate_key[0],
        "fair_key": spec.fair_key,
        "debounce": spec.debounce and spec.debounce[0],
        "limits": spec.limits,
    }


def _with_call(old: Spec, spec: Spec) -> Spec:
    """Return ``old`` with the arguments of ``spec``, and with the tags and headers that belong to them."""

    def is_of_call(name: str) -> bool:
        return name in _CALL_HEADERS or not name.startswith(_OWN_HEADER_PREFIX)

    headers = [(name, value) for name, value in old.headers if not is_of_call(name)]
    headers += [(name, value) for name, value in spec.headers if is_of_call(name)]
    tags = with_inherited(spec, old.tags).tags  # The first submission decides whose task it is.
    return old._replace(payload=spec.payload, content_type=spec.content_type, tags=tags, headers=tuple(sorted(headers)))
