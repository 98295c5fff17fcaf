"""Lets a submission with ``Unique(overlap="cancel")`` cancel the holders of its key, and take their place.

The cancellation is an ordinary one, so the holder's hook and cleanup run, and the new task waits for that cleanup as
any successor does (``stopping_holders.py``). Only a task that is being created cancels anything. A rejected submission
therefore has no effect, and neither has a repeat, which is recognized before its key is looked at (``duplicates.py``).

A compensation is never cancelled, because the newer task does not undo its step. Neither are its descendants, unless
their own parent replaces them. The new task waits instead.

Earlier holders that have failed are withdrawn, because a bulk retry would run them after the newer task.

Any other holder's work passes to the new task, which is therefore spared like that holder (``sparing.py``).

The policy belongs to the submission, and the stored task has a plain unique key. Workers of any release can therefore
run the task, and a retry or rerun of it cannot cancel a newer one.

Every API key that may submit to the new task's queue must have access to the holder's queue too, which lets it cancel
the holder anyway. That covers every route, including the schedules and compensations that the broker submits.
"""

from collections.abc import Sequence

from tq import limits
from tq.auth.permissions import QueueScope
from tq.errors import Conflict, to_wire
from tq.model.enums import SubmitOutcome
from tq.model.task_spec import ON_DONE, UNIQUE_CANCEL, Spec, as_stored, encode_with, options_of, parse_each, parse_valid
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.tasks import duplicates, stopping_holders, withdrawals
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.cancel import cancel_task
from tq.statemachine.tasks.duplicates import Accepted, SubmitItem
from tq.statemachine.tasks.transitions import load, must_load
from tq.store import keys
from tq.store.tables import Table


def take_policies(batch: Accepted, raws: list[bytes], parsed: list[Spec | SubmitItem]) -> list[bytes]:
    """Move the policy from the tasks in ``parsed``, in place, to ``batch``. Return the tasks' new encodings."""
    plain = list(raws)
    for position, spec in enumerate(parsed):
        if spec.__class__ is Spec and spec.unique is not None and (stored := as_stored(spec)) is not spec:
            batch.superseding.add(spec.id)
            parsed[position], plain[position] = stored, encode_with(stored, options_of(raws[position]))
    return plain


def find_predecessors(batch: Accepted, parsed: list[Spec | SubmitItem]) -> dict[bytes, list[bytes]]:
    """Map each superseding task to the one that must be validated before it, so that the last in the batch wins.

    Tasks with dependencies are otherwise validated after all others.
    """
    deferred: dict[str, bytes] = {}
    predecessors: dict[bytes, list[bytes]] = {}
    seen: set[bytes] = set()
    for spec in parsed if batch.superseding else ():
        if isinstance(spec, Spec) and spec.unique is not None and spec.id not in seen:
            seen.add(spec.id)
            key = spec.unique[0]
            if key in deferred and spec.id in batch.superseding:
                predecessors[spec.id] = [deferred[key]]
            if spec.depends_on or spec.id in predecessors:
                deferred[key] = spec.id
    return predecessors


def validate(ctx: ApplyContext, batch: Accepted, spec: Spec, *, is_workflow: bool) -> SubmitItem | None:
    """Return the rejection of a new task that may not cancel some holder of its key, or None."""
    assert spec.unique is not None
    key = spec.unique[0]
    timed_holder = duplicates.find_timed_holder(ctx.txn, key, ctx.time_ms)
    if timed_holder is not None and batch.find_state(ctx.txn, timed_holder) is not None:
        return _reject(ctx, batch, timed_holder, _conflict(timed_holder, stored_text.HOLDER_IS_TIMED))
    accepted = batch.ids_by_unique_key.get(key)
    for holder in [accepted] if accepted else stopping_holders.list_holders(ctx.txn, keys.hash_key(key)):
        other = batch.created[holder][0] if accepted else None
        error = duplicates.check_type(ctx, spec, holder, None if other is None else other.type)
        if error is None and (obstacle := _find_obstacle(ctx, spec, holder, other, is_workflow=is_workflow)):
            error = _conflict(holder, obstacle)
        if error is not None:
            return _reject(ctx, batch, holder, error)
    return None


def check_submitter(ctx: ApplyContext, raws: Sequence[bytes], submitter: bytes) -> Conflict | None:
    """Return an error if a child or a returned workflow would cancel the task that submits it, and thus itself."""
    task = load(ctx, submitter)
    if task is None or not task.flags & t.UNIQUE_RUNNING or task.is_stopping:
        return None
    for position, submitted in parse_valid(raws, ctx.spec_format).items():
        spec = ctx.manifests.preview_parsed(submitted, raws[position])
        if spec.unique is None or spec.unique[1] != UNIQUE_CANCEL or keys.hash_key(spec.unique[0]) != task.unique_hash:
            continue
        if Accepted().find_state(ctx.txn, spec.id) is None:  # Otherwise it is a repeat.
            return _conflict(submitter, stored_text.HOLDER_IS_SUBMITTER)
    return None


def cancel_holders(ctx: ApplyContext, spec: Spec) -> list[bytes]:
    """Cancel the holders of a validated task's key, and return their IDs. Call this just before creating the task."""
    assert spec.unique is not None
    _withdraw_failed(ctx, spec)
    cancelled = []
    for id in stopping_holders.list_holders(ctx.txn, keys.hash_key(spec.unique[0])):
        holder = must_load(ctx, id)
        if not stopping_holders.is_compensation(ctx.txn, holder):
            _cancel(ctx, holder, spec.id)
            cancelled.append(id)
    return cancelled


def cancel_siblings(ctx: ApplyContext, raws: Sequence[bytes], parent_id: bytes) -> None:
    """Cancel the children that a compensation or its descendant has just replaced, which ``cancel_holders`` spares.

    Call this before the parent refers to the new children, so that a repeat cancels nothing.
    """
    headers = ctx.txn.get_many(Table.TASKS, [spec.id for spec in parse_each(raws) if isinstance(spec, Spec)])
    has_key = any(t.flags_of(header) & t.UNIQUE_RUNNING for header in headers.values())
    if not has_key or (parent := load(ctx, parent_id)) is None or not stopping_holders.is_compensation(ctx.txn, parent):
        return
    for position, submitted in parse_valid(raws, ctx.spec_format).items():
        spec = ctx.manifests.preview_parsed(submitted, raws[position])
        if spec.unique is not None and spec.unique[1] == UNIQUE_CANCEL:
            holders = stopping_holders.list_holders(ctx.txn, keys.hash_key(spec.unique[0]))
            siblings = [id for id in holders if stopping_holders.is_referenced(ctx.txn, parent_id, id)]
            for id in siblings if spec.id in holders and spec.id not in siblings else ():
                _cancel(ctx, must_load(ctx, id), spec.id)


def _withdraw_failed(ctx: ApplyContext, spec: Spec) -> None:
    assert spec.unique is not None
    for id in stopping_holders.list_failed(ctx.txn, keys.hash_key(spec.unique[0])):
        task = must_load(ctx, id)
        stopping_holders.forget_failure(ctx.txn, task)
        queue = ctx.queues.name_of(task.queue)
        is_visible = queue == spec.queue or _is_visible_to_submitters(ctx, spec.queue, queue)
        is_replaced = is_visible and ctx.types.names[task.type] == spec.type
        if is_replaced and not stopping_holders.is_compensation(ctx.txn, task):
            withdrawals.record_outdated(ctx.txn, task, spec.id)


def _cancel(ctx: ApplyContext, holder: t.Task, successor: bytes) -> None:
    withdrawals.record(ctx, holder, successor=successor)
    cancel_task(ctx, holder, limits.CANCEL_GRACE_MS_DEFAULT)


def _find_obstacle(
    ctx: ApplyContext, spec: Spec, holder: bytes, accepted: Spec | None, *, is_workflow: bool
) -> stored_text.Template | None:
    """Return why a task may not cancel a holder of its own type. ``accepted`` is a holder from the same batch."""
    if accepted is not None and accepted.unique_ms is not None:
        return stored_text.HOLDER_IS_TIMED
    holder_queue = ctx.queues.name_of(must_load(ctx, holder).queue) if accepted is None else accepted.queue
    if holder_queue != spec.queue and not _is_visible_to_submitters(ctx, spec.queue, holder_queue):
        return stored_text.HOLDER_IN_OTHER_QUEUE
    is_needed = any(parent == holder and condition != ON_DONE for parent, condition in spec.depends_on)
    return stored_text.HOLDER_IS_NEEDED if is_needed or (accepted is not None and is_workflow) else None


def _is_visible_to_submitters(ctx: ApplyContext, queue: str, holder_queue: str) -> bool:
    scopes = [QueueScope(key.queues) for key in ctx.keyring.active.values() if set(key.permissions) != {"read"}]
    return all(holder_queue in scope for scope in scopes if queue in scope)


def _conflict(holder: bytes, obstacle: stored_text.Template) -> Conflict:
    return stored_text.HOLDER_NOT_CANCELLED(obstacle(), holder=holder.hex()).to_error(Conflict, field="unique")


def _reject(ctx: ApplyContext, batch: Accepted, holder: bytes, error: Conflict) -> SubmitItem:
    state = batch.find_state(ctx.txn, holder)
    assert state is not None
    return [int(SubmitOutcome.CONFLICT), int(state), holder, to_wire(error)]
