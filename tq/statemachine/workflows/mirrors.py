"""Gives each caller of a shared group the results in the order of its own calls.

If all calls of a group are duplicates of the members of an existing group, the submission resolves to that *original*.
If the calls have another order, or some are repeated, it resolves to a *mirror* instead. A mirror is a group whose rows
are all aliases, so every reader of results, including older clients and workers, treats it like any other group.

A mirror has its own ID, positions, dependents and events. Everything else belongs to the original:

- The mirror copies the original's state and counts (``follow``), and lists the members that are added to it later.
- Cancelling, retrying or purging the mirror acts on the original, and both belong to the same workflow.
- A task that needs the mirror also needs the original. The mirror has no timer, and is purged after the original.

The mirror's ID is derived from the original's ID and the order, so a repeated order finds the same mirror. Under the
submitted ID, the mirror would look like a child of its submitter, whose cleanup would then cancel a shared group.

Rejected alternatives: a conflict would break callers that repeat a group from a set and ignore the positions, and
reordering in the client would not reach the task after the group.
"""

from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

from tq import limits
from tq.errors import Conflict
from tq.model.enums import FINAL_STATES, EventKind, State
from tq.statemachine.apply_context import ApplyContext, ReadContext
from tq.statemachine.tasks import debounce, tombstones
from tq.statemachine.tasks.transitions import PARENT_ENDED, PARENT_RETRIED, notify_children
from tq.statemachine.workflows import group
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_ID_TIME_BYTES: Final = 6
_COMPARED_ROWS_MAX: Final = 2 * limits.BATCH_TASKS_MAX


class Plan(NamedTuple):
    """A mirror's ID, its original's ID, and the IDs that its calls resolve to."""

    id: bytes
    original: bytes
    members: list[bytes]
    steps: list[bytes]


# ---- Submission ----


def plan(txn: ReadTxn, original: Group, members: list[bytes], steps: list[bytes]) -> Plan | None:
    """Return the mirror that has these calls, or None if ``original`` itself has them in this order."""
    if _resolve_replaced(txn, _read_calls(txn, original)) == _resolve_replaced(txn, members):
        return None
    digest = blake2b(b"".join([original.id, *members]), digest_size=limits.ID_BYTES - _ID_TIME_BYTES).digest()
    return Plan(original.id[:_ID_TIME_BYTES] + digest, original.id, members, steps)


def check_new(txn: ReadTxn, original: Group, mirror: Plan, calls: Sequence[bytes], planned: Iterable[Plan]) -> None:
    """Raise ``Conflict`` unless the mirror can be created. In ``calls``, originals replace its nested mirrors."""
    stored = [find_original_id(txn, id) for id in _read_calls(txn, original)]
    if original.open_ms:
        reason = "that group is still being submitted"
    elif original.member_rows + original.placeholder_rows > _COMPARED_ROWS_MAX:
        reason = f"that group has more than {_COMPARED_ROWS_MAX:,} calls"
    elif set(_resolve_replaced(txn, stored)) != set(_resolve_replaced(txn, calls)):
        reason = "that group returns the results of other tasks"
    elif len(original.mirrors) + sum(other.original == original.id for other in planned) >= limits.GROUP_ORDERS_MAX:
        reason = f"they were already submitted in {limits.GROUP_ORDERS_MAX} other orders"
    elif txn.get(Table.TASKS, mirror.id) or group.read(txn, mirror.id) or tombstones.find(txn, mirror.id):
        reason = f"the ID {mirror.id.hex()} for this order is taken"
    else:
        return
    raise order_conflict(original, reason)


def order_conflict(original: Group, reason: str) -> Conflict:
    return Conflict(
        f"cannot submit the members of group {original.id.hex()} in another order, because {reason}. "
        "Use the same calls in the same order, for example by sorting them"
    )


def create(ctx: ApplyContext, mirror: Plan) -> None:
    original = group.must_load(ctx, mirror.original)
    original.mirrors.append(mirror.id)
    record = ctx.groups[mirror.id] = Group(mirror.id, original.name, original.created_ms, original=original.id)
    copy_state(original, record)
    ctx.counts.add(keys.COUNT_GROUPS, 1)
    group.emit(ctx, EventKind.GROUP_CREATED, record, record.name)
    for ids, is_step in ((mirror.members, False), (mirror.steps, True)):
        for id in ids:
            group.add_alias(ctx, record, id, b"", is_step=is_step)
    group.write(ctx, original)
    group.write(ctx, record)


def _read_calls(txn: ReadTxn, record: Group) -> list[bytes]:
    return [row.id for row in group.read_members(txn, record.id, b"", _COMPARED_ROWS_MAX) if not row.is_step]


def _resolve_replaced(txn: ReadTxn, ids: Sequence[bytes]) -> list[bytes]:
    """Replace debounced tasks with their replacements, because an alias keeps the ID that it was created with."""
    replacements = debounce.find_replacements(txn, ids)
    return [replacements.get(id, id) for id in ids]


# ---- Finding the original ----


def find_original_id(txn: ReadTxn, id: bytes) -> bytes:
    """Return the ID of a mirror's original, or ``id`` itself for anything else."""
    record = group.read(txn, id)
    return id if record is None else record.original or id


def to_original(ctx: ReadContext, record: Group) -> Group:
    return group.must_load(ctx, record.original) if record.original else record


def load_original(ctx: ReadContext, id: bytes) -> Group | None:
    """Load the group on which an operation on ``id`` acts, or return None if there is no such group."""
    record = group.load(ctx, id)
    return None if record is None else to_original(ctx, record)


# ---- Following the original ----


def follow(ctx: ApplyContext, original: Group) -> None:
    """Update a group's mirrors, and pass a change of its state on to their dependents and listeners."""
    for id in original.mirrors:
        mirror = group.must_load(ctx, id)
        previous_state, was_cancelled = mirror.state, mirror.is_cancelled
        copy_state(original, mirror)
        if (previous_state, was_cancelled) == (mirror.state, mirror.is_cancelled):
            continue
        group.write(ctx, mirror)
        if mirror.state in FINAL_STATES:
            group.emit(ctx, EventKind.GROUP_ENDED, mirror, mirror.state.name.lower())
            if mirror.has_children:
                notify_children(ctx, mirror, PARENT_ENDED)
        elif not mirror.is_cancelled:
            if previous_state is not State.RUNNING:
                group.emit(ctx, EventKind.GROUP_RESUMED, mirror)
            if mirror.has_children and not original.is_retried_alone:
                notify_children(ctx, mirror, PARENT_RETRIED)


def copy_state(original: Group, mirror: Group) -> None:
    mirror.state, mirror.reason, mirror.ended_ms = original.state, original.reason, original.ended_ms
    mirror.is_cancelled, mirror.is_abandoned = original.is_cancelled, original.is_abandoned
    mirror.counts, mirror.queues = list(original.counts), list(original.queues)
    mirror.pending_retries = original.pending_retries


def purge(ctx: ApplyContext, original: Group) -> None:
    """Queue the purge of a deleted group's mirrors. Until then, each is an ordinary group whose members were purged."""
    for id in original.mirrors:
        mirror = group.must_load(ctx, id)
        mirror.original = b""
        group.purge(ctx, mirror)
        group.write(ctx, mirror)
