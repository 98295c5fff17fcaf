"""References that keep a finished task or group beyond its own retention, so that a workflow is purged as a whole.

A finished item is referenced by:

- its dependents and consumers, which need it to run, to be evaluated again after a retry, and to display the workflow;
- its group, which needs its result;
- the other groups that list the same members in another order (``mirrors.py``);
- the task named in its ``kept_for`` option, or in that of a group's first task;
- a task whose step history refers to it (``durable/references.py``), or did in an earlier run;
- the parent that caused it to be skipped, because retrying that parent restores it;
- the parent whose failure it has handled, because retrying that parent copies it (``error_handlers.py``).

References are transitive. When an item expires, its referrers are searched, and it stays if any is unfinished or still
within its own retention. Only the edges are stored, and nothing is notified when a reference ends. The check is simply
repeated later. Reference cycles are harmless because only the referrers' own times count. To add a kind of reference,
extend ``_direct_referrers``.

- Group members are not checked individually. They are retained and purged with their group.
- When there are too many finished tasks, only unfinished and dead referrers count. A running workflow is always kept.
- The search visits at most VISITS_MAX items, so an endless chain of dependencies is not retained forever.

KEYS has one row per parent and dependent. It is empty for a dependency, and KEPT_FOR if the parent named that task.

Rejected alternatives: with reference counts, every end would have to find everything it refers to, and cycles would
never be freed. With one ID per workflow, joining two workflows would have to update all of their members.
"""

from collections import deque
from typing import Final

from tq import limits
from tq.model.enums import FINAL_STATES, Reason, State
from tq.model.task_spec import parse
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.log_formats import KEPT_REPLACED_FORMAT
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import load, retention_ms
from tq.statemachine.workflows import group, inputs, released_handlers
from tq.statemachine.workflows.dependency_edges import read_skip_cause
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table

VISITS_MAX: Final = 1_000
VISIT_COST_BYTES: Final = 4_000
"""The cost of one visit against the entry's read budget."""
_WORKFLOW_FLAGS: Final = t.HAS_CHILDREN | t.HAS_PARENTS | t.IN_GROUP


def find_referrer(ctx: ApplyContext, item: Task | Group, *, is_over_capacity: bool = False) -> bytes | None:
    """Return a task or group that still needs this finished item, directly or transitively, or None.

    The search is breadth-first, and its result is cached for the items on the way. ``is_over_capacity`` means that too
    many finished tasks are stored.
    """
    # Nothing can refer to a task that has no dependents, no dependencies and no group, unless it has lost its group.
    may_have_left_group = item.reason == Reason.REPLACED and ctx.state_format >= KEPT_REPLACED_FORMAT
    if isinstance(item, Task) and not item.flags & _WORKFLOW_FLAGS and not may_have_left_group:
        return None
    cache = ctx.referrer_cache  # Includes the items visited by earlier searches.
    if item.id in cache:
        return cache[item.id]
    remaining, predecessors = deque([item.id]), {item.id: item.id}  # Maps each visited item to the one it refers to.
    while remaining and len(predecessors) < VISITS_MAX:
        current = remaining.popleft()
        candidate = _load(ctx, current)
        # A group that is being purged no longer needs anything.
        if candidate is None or (isinstance(candidate, Group) and candidate.is_purging):
            continue
        if current != item.id and _is_retained(ctx, candidate, is_over_capacity=is_over_capacity):
            # Every item on the path back to the start is needed by this referrer too.
            on_path = predecessors[current]
            while on_path not in cache:
                cache[on_path], on_path = current, predecessors[on_path]
            return current
        for referrer in _direct_referrers(ctx, candidate):
            if referrer not in predecessors:
                predecessors[referrer] = current
                remaining.append(referrer)
    # A complete search shows that none of the visited items is needed. An aborted one decides only this item.
    cache |= dict.fromkeys(predecessors if not remaining else [item.id], None)
    return None


def _load(ctx: ApplyContext, id: bytes) -> Task | Group | None:
    ctx.read_bytes += VISIT_COST_BYTES
    return load(ctx, id) or ctx.groups.get(id) or group.read(ctx.txn, id)


def find_outermost_group(ctx: ApplyContext, item: Task | Group) -> Group | None:
    """Return the outermost group that contains this task or group, or None if no group contains it.

    A group whose purge has begun no longer keeps its members, so that group and the groups around it are ignored.
    """
    outermost = None
    while item.member is not None:
        outer = group.must_load(ctx, item.member.group)
        if outer.is_purging:
            break
        outermost = item = outer
    return outermost


def _is_retained(ctx: ApplyContext, referrer: Task | Group, *, is_over_capacity: bool) -> bool:
    """Return whether ``referrer`` must still be stored, so that the tasks and groups it needs must be stored too.

    A dead referrer counts even with ``is_over_capacity``, because an operator may still retry it.
    """
    if referrer.state not in FINAL_STATES:
        return True
    if is_over_capacity and referrer.state is not State.DEAD:
        return False
    return referrer.ended_ms + retention_ms(ctx, referrer, referrer.state) > ctx.time_ms


def _direct_referrers(ctx: ApplyContext, item: Task | Group) -> list[bytes]:
    """Return the IDs of the tasks and groups that directly need ``item``, and so may keep it from being purged."""
    txn = ctx.txn
    prefix = keys.dependent(item.id)
    # An earlier run does not retain a promise that ended without a value, so that a later run can use its key again.
    ignored = keys.EARLIER_RUN if item.state in (State.EXPIRED, State.CANCELLED) else None
    rows = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), VISITS_MAX)
    referrers = [key[keys.DEPENDENT_ID] for key, value in rows if value != ignored]
    referrers += inputs.list_consumers(txn, item.id, VISITS_MAX)
    if item.member is not None:
        referrers.append(item.member.group)
    if isinstance(item, Group):
        referrers += _group_owner(ctx, item.id) + ([item.original] if item.original else item.mirrors)
    if item.state is State.SKIPPED and item.reason == Reason.UNMET:
        cause = read_skip_cause(txn, item.id)
        referrers += [] if cause is None else [cause.parent]
    if isinstance(item, Task) and item.flags & t.HAS_PARENTS:
        referrers += released_handlers.list_retaining(txn, item.id)
    return referrers


def _group_owner(ctx: ApplyContext, id: bytes) -> list[bytes]:
    """Return the ID of the task that needs a group's results, as a list that is empty if there is no such task.

    A running task that submits other tasks puts its own ID in their ``kept_for`` option, so that they are not purged
    before it is. For a group, the option is read from the first member.
    """
    txn = ctx.txn
    for _ in range(limits.GROUP_DEPTH_MAX):
        first = next(iter(group.read_members(txn, id, b"", 1)), None)
        if first is None:
            break
        raw = txn.get(Table.SPECS, first.id)
        if raw is not None:
            kept_for = parse(raw).kept_for
            if kept_for is None:
                return []
            if ctx.state_format < replay_only.RUN_REFERENCES_FORMAT:
                return [kept_for]
            # A task that has continued as new releases the member by deleting this row.
            is_released = txn.get(Table.KEYS, keys.dependent(first.id, kept_for)) is None
            return [] if is_released else [kept_for]
        # The first member is a nested group, so continue with that group's first member.
        id = first.id
    return []
