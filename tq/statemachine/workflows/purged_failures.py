"""Detects a retry that could restart nothing, because the failed members of a group were purged.

A purged member keeps its place in the group's counts, so the group would only fail again. A group that still has
another failed member can be retried. So can any group if the search reaches its limit.
"""

from __future__ import annotations

from typing import Final

from tq.errors import InvalidState, TqError
from tq.model.enums import State
from tq.model.task_spec import ON_SUCCESS
from tq.statemachine import replay_only, stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.tasks.task import HAS_PARENTS, Task
from tq.statemachine.tasks.transitions import load
from tq.statemachine.workflows import dependency_edges, group, group_parts, inputs, mirrors
from tq.statemachine.workflows.edge_rows import read_edges
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table

VISITS_MAX: Final = 2_000
_PAGE_ROWS: Final = 100
_DEPTH_MAX: Final = 32
_VISIT_COST_BYTES: Final = 128


def validate_retry(ctx: ApplyContext, id: bytes) -> TqError | None:
    """Return an error if the task or group ``id`` has failed only because of members that were purged."""
    if ctx.state_format < replay_only.PURGED_FAILURES_FORMAT:
        return None
    if _Search(ctx).is_lost(id, depth=0, is_in_group=False):
        return stored_text.RETRY_AFTER_PURGE(target=id.hex()).to_error(InvalidState)
    return None


class _Search:
    """Follows a failure through dependencies, returned workflows and members. A *lost* item cannot be restarted."""

    def __init__(self, ctx: ApplyContext) -> None:
        self._ctx = ctx
        self._visits_left = VISITS_MAX

    def is_lost(self, id: bytes, *, depth: int, is_in_group: bool) -> bool:
        """Return whether an item is lost. Outside a group, a purged task has its own error, or is submitted again."""
        remaining, ctx = [id], self._ctx
        while remaining and depth < _DEPTH_MAX and self._visit():
            item = load(ctx, current := remaining.pop()) or mirrors.load_original(ctx, current)
            if item is None:
                if is_in_group:
                    return True
            elif isinstance(item, Group):
                if self._is_group_lost(item, depth + 1):
                    return True
            elif group_parts.has_failed(item) and item.flags & HAS_PARENTS:
                if (delegated := inputs.read_delegate(ctx.txn, item.id)) is None:
                    remaining += self._list_unmet(item)
                elif self.is_lost(delegated[0], depth=depth + 1, is_in_group=False):
                    return True
        return False

    def _is_group_lost(self, record: Group, depth: int) -> bool:
        txn = self._ctx.txn
        # These groups can get new members or outcomes.
        is_changing = record.pending_retries or (record.is_cancelled and record.state is State.RUNNING)
        if not record.failure_count or is_changing or txn.get(Table.KEYS, keys.reopening(record.id)) is not None:
            return False
        if record.failure_count == record.purged_failure_count:
            return True
        after = b""
        while rows := group.read_members(txn, record.id, after, _PAGE_ROWS):
            for row in rows:
                if not self._visit():
                    return False
                item = None if row.is_alias else load(self._ctx, row.id) or group.read(txn, row.id)
                if item and group_parts.has_failed(item) and not self.is_lost(row.id, depth=depth, is_in_group=True):
                    return False
            after = rows[-1].position
        return True

    def _list_unmet(self, task: Task) -> list[bytes]:
        txn = self._ctx.txn
        edges = read_edges(txn, task.id) if dependency_edges.has_open_dependencies(txn, task) else ()
        required = [id for id, condition in edges if condition == ON_SUCCESS and self._visit()]
        return [id for id in required if dependency_edges.read_state(txn, id)[0] is not State.COMPLETED]

    def _visit(self) -> bool:
        self._visits_left -= 1
        self._ctx.add_cost(_VISIT_COST_BYTES)
        return self._visits_left >= 0 and not self._ctx.is_read_budget_spent
