"""Who may still ask for a task or group that has ended. So long it stays, whatever its own time is: a workflow is kept
as a whole, and leaves as a whole.

Theory. For what has ended may ask:

- who depends on it, or takes its result: to run, to be judged anew when it comes back, and for who holds the workflow
  and looks at its steps;
- the group that it is in, for its results;
- the one that it names as such (``kept_for``), or the first task of a group does;
- the one because of which it was skipped: a retry of that one takes it along.

Whoever asks is asked for himself by others. So when something is to go, all of these are looked at, and it stays if
one of them has not ended, or ended so shortly ago that its own time is not over. Nothing is written down for that but
who stands behind whom, and nothing has to be told when somebody ceases to ask: it is looked again after a while. Two
that ask for each other do not keep each other, since it is only their times that count. Another way to ask is another
line in ``_of``.

- Members of a group are not looked at one by one: they stay as long as it does, and leave with it.
- If there are more tasks than are to be kept, time does not count, and who has ended asks for nothing, unless it is
  dead. So what still runs is kept as a whole in any case.
- LOOKS_MAX are looked at. So a chain that never ends, where each task depends on the last one, is not kept for ever.

| KEYS                       |                                                                            |
|----------------------------|----------------------------------------------------------------------------|
| behind a parent, its child | empty: it depends on it, until the child leaves                            |
|                            | KEPT_FOR: the parent has named it, and stays for it                        |

Rejected: a count of those that ask beside each task (each end would have to find all that it asked for, and two that
ask for each other would stay for ever); one number for all of a workflow (who joins two of them would have to change
all members).
"""

from __future__ import annotations

from collections import deque
from typing import Final

from tq import limits
from tq.model.enums import FINAL_STATES, Reason, State
from tq.model.task_spec import parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import load, retention_ms
from tq.statemachine.workflows import group, inputs
from tq.statemachine.workflows.dependency_edges import read_skip_cause
from tq.statemachine.workflows.group import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

VISITS_MAX: Final = 1_000
VISIT_COST_BYTES: Final = 4_000
"""What a look counts for what an entry may read."""
_WORKFLOW_FLAGS: Final = t.HAS_CHILDREN | t.HAS_PARENTS | t.IN_GROUP


def find_referrer(entry: ApplyContext, item: Task | Group, *, is_over_capacity: bool = False) -> bytes | None:
    """One that may still ask for an ended task or group. is_crowded: there are more tasks than are to be kept."""
    if isinstance(item, Task) and not item.flags & _WORKFLOW_FLAGS:
        return None
    known = entry.referrer_cache  # of those that were looked at on the way to others
    if item.id in known:
        return known[item.id]
    left, ways = deque([item.id]), {item.id: item.id}  # who was met, and for whom he asks
    while left and len(ways) < VISITS_MAX:
        here = left.popleft()
        found = _load(entry, here)
        if found is None or (isinstance(found, Group) and found.is_purging):
            continue
        if here != item.id and _is_retained(entry, found, is_over_capacity=is_over_capacity):
            way = ways[here]
            while way not in known:
                known[way], way = here, ways[way]
            return here
        for asker in _direct_referrers(entry, found):
            if asker not in ways:
                ways[asker] = here
                left.append(asker)
    known |= dict.fromkeys(ways if not left else [item.id], None)
    return None


def _load(entry: ApplyContext, id: bytes) -> Task | Group | None:
    entry.read_bytes += VISIT_COST_BYTES
    return load(entry, id) or entry.groups.get(id) or group.read(entry.txn, id)


def find_outermost_group(entry: ApplyContext, item: Task | Group) -> Group | None:
    """The outermost group that it is in, and leaves with."""
    found = None
    while item.member is not None:
        outer = group.must_load(entry, item.member.group)
        if outer.is_purging:
            break
        found = item = outer
    return found


def _is_retained(entry: ApplyContext, asker: Task | Group, *, is_over_capacity: bool) -> bool:
    if asker.state not in FINAL_STATES:
        return True
    if is_over_capacity and asker.state is not State.DEAD:
        return False
    return asker.ended_ms + retention_ms(entry, asker, asker.state) > entry.time_ms


def _direct_referrers(entry: ApplyContext, item: Task | Group) -> list[bytes]:
    """Who asks for it itself."""
    txn = entry.txn
    line = keys.dependent(item.id)
    found = [key[len(line) :] for key, _ in txn.scan(Table.KEYS, line, keys.prefix_end(line), VISITS_MAX)]
    found += inputs.list_consumers(txn, item.id, VISITS_MAX)
    if item.member is not None:
        found.append(item.member.group)
    if isinstance(item, Group):
        found += _group_owner(txn, item.id)
    if item.state is State.SKIPPED and item.reason == Reason.UNMET:
        cause = read_skip_cause(txn, item.id)
        found += [] if cause is None else [cause.parent]
    return found


def _group_owner(txn: ReadTxn, id: bytes) -> list[bytes]:
    """For whom the first task of a group is kept."""
    for _ in range(limits.GROUP_DEPTH_MAX):
        first = next(iter(group.read_members(txn, id, b"", 1)), None)
        if first is None:
            break
        raw = txn.get(Table.SPECS, first.id)
        if raw is not None:
            kept_for = parse(raw).kept_for
            return [] if kept_for is None else [kept_for]
        id = first.id
    return []
