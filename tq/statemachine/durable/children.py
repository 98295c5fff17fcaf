"""The commands with which a durable task submits tasks and sends signals.

The worker records a submission in the step history only afterwards, and can die in between. These commands therefore
add the references (``references.py``) in the entry that accepts the submission. The parent is not part of a task's
content, so repeating a submission with or without a parent is not a conflict.
"""

from collections.abc import Iterator
from typing import Any

from tq.errors import StaleFence, TqError
from tq.model.enums import State, SubmitOutcome
from tq.model.positions import SUBMIT_ITEM_ID, SUBMIT_ITEM_OUTCOME, SUBMIT_ITEM_STATE
from tq.model.task_spec import parse_each
from tq.statemachine.access.scoped_submit import submit_scoped
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import SignalFromTask, SubmitChildren
from tq.statemachine.durable import cleanup_record, references, result_types, signals
from tq.statemachine.tasks import superseding
from tq.statemachine.tasks.transitions import must_load, wake_successors


def submit_children(ctx: ApplyContext, command: SubmitChildren) -> object:
    # A request that was delayed until after the cleanup began would create a child that nothing cancels.
    cleanup = cleanup_record.read(ctx.txn, command.parent)
    if cleanup is not None and not must_load(ctx, command.parent).is_unwinding:
        return StaleFence(f"cannot submit a child of task {command.parent.hex()}, because its cleanup has started")
    response: Any = superseding.check_submitter(ctx, command.specs, command.parent) or submit_scoped(ctx, command)
    if not isinstance(response, TqError):
        task_items, group_items = response if command.groups else (response, [])
        superseding.cancel_siblings(ctx, command.specs, command.parent)
        references.add_submitted(ctx, command.parent, list(_outermost_ids(ctx, command, [*task_items, *group_items])))
        result_types.expect(ctx, command.parent, command.specs, task_items)
        # Only the references show whether a child is part of the cleanup for which it has begun to wait.
        created = [item for item in task_items if item and item[SUBMIT_ITEM_OUTCOME] == SubmitOutcome.CREATED]
        wake_successors(ctx, [item[SUBMIT_ITEM_ID] for item in created if item[SUBMIT_ITEM_STATE] == State.SCHEDULED])
    return response


def signal_from_task(ctx: ApplyContext, command: SignalFromTask) -> object:
    response: Any = signals.send_signal(ctx, command)
    if not isinstance(response, TqError):
        receiver, _is_new, _has_started = response
        references.add_submitted(ctx, command.parent, [receiver])
    return response


def _outermost_ids(ctx: ApplyContext, command: SubmitChildren, items: list[Any]) -> Iterator[bytes]:
    """Yield the accepted tasks and new groups, except those that a group or a dependent already retains.

    For a duplicate, this is the existing task.
    """
    specs = [None if isinstance(spec, TqError) else spec for spec in parse_each(command.specs, ctx.spec_format)]
    inner = {id for *_, members, steps in command.groups for id in (*members, *steps)}
    inner.update([id for spec in specs if spec is not None for id, _condition in spec.depends_on])
    ids = [None if spec is None else spec.id for spec in specs]
    ids += [None if name is None else id for id, name, *_ in command.groups]
    for id, item in zip(ids, items, strict=True):
        _outcome, _state, existing_id, error = item or (None, None, None, None)
        if id is not None and id not in inner and error is None:
            yield existing_id or id
