"""Decides which tasks a cancellation by tag must leave alone: cleanups, and work that several owners share.

Both are marked with tags (``tq/model/owners.py``), so listings show the reason, and a purge leaves no row behind.
"""

from collections.abc import Sequence
from typing import Any, Final

from tq import limits
from tq.model.enums import FINAL_STATES, HOOK_HEADER, JOB_CANCEL, JOB_PURGE, State, SubmitOutcome
from tq.model.owners import CLEANUP_TAG, OWNER_PREFIX, SHARED_TAG, is_cleanup, owner_of
from tq.model.positions import SUBMIT_ITEM_ID, SUBMIT_ITEM_OUTCOME
from tq.model.task_spec import PROMISE_ID_PREFIX, Spec, encode_with, options_of, parse
from tq.statemachine import format_version
from tq.statemachine.apply_context import ApplyContext, ReadContext
from tq.statemachine.durable import awaited_children
from tq.statemachine.log_formats import OWNERS_FORMAT
from tq.statemachine.tasks.task import HAS_CHILDREN, Task, read_task
from tq.statemachine.tasks.transitions import load, save
from tq.statemachine.workflows import group, records
from tq.statemachine.workflows.group_record import Group
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_ANCESTORS_MAX: Final = 8
_OWNER_BYTES, _CLEANUP_BYTES, _SHARED_BYTES = map(str.encode, (OWNER_PREFIX, CLEANUP_TAG, SHARED_TAG))


def is_spared(ctx: ReadContext, verb: int, tag: str | None, task: Task) -> bool:
    """Return whether a bulk operation must skip a matching task. ``tag`` is the one in its filter."""
    if tag is None or format_version.load(ctx.txn) < OWNERS_FORMAT:
        return False
    if verb != JOB_CANCEL and (verb != JOB_PURGE or task.state is not State.DEAD):
        return False
    spec = parse(ctx.txn.get(Table.SPECS, task.id) or b"")  # Matching the tag has already been charged for this read.
    if verb == JOB_CANCEL:
        return is_cleanup(spec.tags, dict(spec.headers)) or _is_shared(ctx, task, spec)
    # A dead cleanup is the only record of a refund that is still due.
    return HOOK_HEADER not in (headers := dict(spec.headers)) and is_cleanup(spec.tags, headers)


def is_shared(ctx: ApplyContext, id: bytes) -> bool:
    """Return whether another owner needs this task, so that it must outlive its cancelled parent or workflow."""
    return ctx.state_format >= OWNERS_FORMAT and SHARED_TAG in _read_tags(ctx, id, _SHARED_BYTES)


def outlives_parent(ctx: ApplyContext, id: bytes, parent_id: bytes) -> bool:
    """Return whether a task or group is the cleanup of a cancelled parent, which may be unknown."""
    if ctx.state_format < OWNERS_FORMAT:
        return False
    for _ in range(limits.GROUP_DEPTH_MAX):  # One call has created all tasks of a group, so the first represents them.
        if ctx.txn.get(Table.TASKS, id) is not None or not (members := list(group.read_members(ctx.txn, id, b"", 1))):
            break
        id = members[0].id
    if CLEANUP_TAG not in _read_tags(ctx, id, _CLEANUP_BYTES):
        return False
    parent = load(ctx, parent_id) if parent_id else None
    if parent is None:
        return False
    spec = parse(_read(ctx, parent_id))  # Only a caller that selects a cleanup can cancel it, with its children.
    return not (parent.is_unwinding or is_cleanup(spec.tags, dict(spec.headers)))


def mark_duplicates(ctx: ApplyContext, raws: Sequence[bytes], items: Sequence[Any]) -> None:
    """Mark the existing tasks that the response ``items`` of the submitted tasks ``raws`` return."""
    if ctx.state_format < OWNERS_FORMAT or not any(items):
        return
    calls = {
        (item[SUBMIT_ITEM_ID], parse(raw).tags): None
        for raw, item in zip(raws, items, strict=True)
        if item
        and item[SUBMIT_ITEM_OUTCOME] == SubmitOutcome.DUPLICATE
        and (_OWNER_BYTES in raw or _CLEANUP_BYTES in raw)
    }
    for id, tags in calls:
        _mark(ctx, id, tags)


def mark_replacement(ctx: ApplyContext, spec: Spec, replaced_id: bytes) -> None:
    """Mark a new task that does the work of the debounced or superseded task that it has replaced."""
    if spec.tags and ctx.state_format >= OWNERS_FORMAT:
        _mark(ctx, spec.id, parse(_read(ctx, replaced_id)).tags)


def _mark(ctx: ApplyContext, id: bytes, call_tags: tuple[str, ...]) -> None:
    """Record that the unfinished task or keyed promise ``id`` also does the work of a call that has these tags."""
    if not call_tags or (task := load(ctx, id)) is None:
        return
    if task.state in FINAL_STATES and not id.startswith(PROMISE_ID_PREFIX):
        return
    spec, caller = parse(raw := _read(ctx, id)), owner_of(call_tags)
    has_two_owners = len({owner_of(spec.tags), caller} - {None}) == 2
    marks = [SHARED_TAG] * (has_two_owners or SHARED_TAG in call_tags) + [CLEANUP_TAG] * (CLEANUP_TAG in call_tags)
    # A promise that was completed before its first request has had no caller from which to inherit an owner.
    is_unclaimed = task.state in FINAL_STATES and owner_of(spec.tags) is None and not task.flags & HAS_CHILDREN
    adopted = [OWNER_PREFIX + caller] if caller and is_unclaimed and len(spec.tags) < limits.TAGS_MAX else []
    tags = tuple(dict.fromkeys([*spec.tags, *adopted, *marks]))
    if not (spec.tags or adopted) or tags == spec.tags:
        return
    # Repeats are compared without these tags, so the task keeps its content hash.
    if len(marked := encode_with(spec._replace(tags=tags), options_of(raw))) <= limits.SPEC_BYTES_MAX:
        ctx.add_cost(len(marked))
        ctx.txn.put(Table.SPECS, id, marked)
        task.spec_bytes = len(marked)
        save(ctx, task)


def _is_shared(ctx: ReadContext, task: Task, spec: Spec) -> bool:
    """Return whether a task is shared, or belongs to an unfinished task that has become shared after creating it."""
    for _ in range(_ANCESTORS_MAX):
        if SHARED_TAG in spec.tags:
            return True
        parent_id = None if owner_of(spec.tags) is None else spec.kept_for or _find_parent(ctx.txn, task)
        parent = read_task(ctx.txn, parent_id) if parent_id else None
        if parent is None or parent.state in FINAL_STATES:
            break
        task, spec = parent, parse(_read(ctx, parent.id))
    return False


def _find_parent(txn: ReadTxn, task: Task) -> bytes | None:
    """Return the task that has awaited or returned this one, or its group or workflow."""
    outermost: Task | Group = task
    while outermost.member is not None and (outer := group.read(txn, outermost.member.group)) is not None:
        outermost = outer
    creator = records.find_creator(txn, task)
    return awaited_children.find_parent(txn, outermost.id) or (None if creator is None else creator.owner)


def _read_tags(ctx: ReadContext, id: bytes, wanted: bytes) -> tuple[str, ...]:
    """Return a task's tags, or none if the task does not exist or cannot have the tag ``wanted``."""
    return parse(raw).tags if wanted in (raw := _read(ctx, id)) else ()


def _read(ctx: ReadContext, id: bytes) -> bytes:
    raw = ctx.txn.get(Table.SPECS, id) or b""
    ctx.read_bytes += len(raw)
    return raw
