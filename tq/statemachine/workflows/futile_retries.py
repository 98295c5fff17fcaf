"""Detects a retry that could restart nothing, because every failure is in a part that it must leave as it is.

Such a part is a purged member, which keeps its place in its group's counts, or one that ``delegation.validate_restart``
rejects. A group that still has another failed member can be retried. So can anything if the search reaches its limit,
and the retry then ends in the same failure.

A durable task that has failed only because it awaited overtaken tasks would fail again too. Its code may have been
changed to handle that failure, so a retry out of order skips this part of the search.
"""

from typing import Any, Final

from tq import limits
from tq.errors import InvalidState, TqError
from tq.model import cbor
from tq.model.enums import State
from tq.model.step_record import KIND_OFFSET, SETTLED_ROW, Kind
from tq.model.task_spec import ON_SUCCESS
from tq.model.workflow_parts import GROUP_MARKERS
from tq.statemachine import replay_only, stored_text
from tq.statemachine.apply_context import ReadContext
from tq.statemachine.durable import step_log
from tq.statemachine.limits import overtaking
from tq.statemachine.log_formats import OVERTAKEN_FORMAT, UNWINDING_FORMAT, WITHDRAWALS_FORMAT
from tq.statemachine.tasks.task import HAS_PARENTS, Task
from tq.statemachine.tasks.transitions import load
from tq.statemachine.workflows import delegation, dependency_edges, group, group_parts, inputs, mirrors
from tq.statemachine.workflows.edge_rows import read_edges
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table

VISITS_MAX: Final = 2_000
_PAGE_ROWS: Final = 100
_DEPTH_MAX: Final = 32
_VISIT_COST_BYTES: Final = 128


def validate_retry(ctx: ReadContext, id: bytes, *, is_named: bool, is_out_of_order: bool = False) -> TqError | None:
    """Return an error if the task or group ``id`` has failed only because of parts that its retry cannot restart.

    ``is_named`` means that the caller has selected the item itself, and not the workflow that ends in it.
    """
    if ctx.state_format < replay_only.PURGED_FAILURES_FORMAT:
        return None
    search = _Search(ctx, id, is_named, follows_waits=not is_out_of_order)
    if search.is_lost(id, depth=0, is_in_group=False):
        return search.error or stored_text.RETRY_AFTER_PURGE(target=id.hex()).to_error(InvalidState)
    return None


def awaits_overtaken(ctx: ReadContext, task: Task) -> bool:
    """Return whether a durable task's retry could only await overtaken tasks, and fail again."""
    return _Search(ctx, task.id, is_named=True, follows_waits=True).awaits_overtaken(task, depth=0)


class _Search:
    """Follows a failure through dependencies, returned workflows and members. A *lost* item cannot be restarted."""

    def __init__(self, ctx: ReadContext, target: bytes, is_named: bool, *, follows_waits: bool) -> None:
        self.error: InvalidState | None = None  # Why a lost item that still exists cannot be restarted.
        self._ctx, self._target, self._is_named = ctx, target, is_named
        self._follows_waits = follows_waits and ctx.state_format >= OVERTAKEN_FORMAT
        self._overtaken_ids: list[bytes] = []
        self._visits_left = VISITS_MAX

    def is_lost(self, id: bytes, *, depth: int, is_in_group: bool) -> bool:
        """Return whether an item is lost. Outside a group, the retry reports a purged task in another way."""
        remaining, ctx = [id], self._ctx
        while remaining and depth < _DEPTH_MAX and self._visit():
            item = load(ctx, current := remaining.pop()) or mirrors.load_original(ctx, current)
            if item is None:
                if is_in_group:
                    return True
            elif not (self._is_named and current == self._target) and self._is_left(item):
                return True
            elif isinstance(item, Group):
                if self._is_group_lost(item, depth + 1):
                    return True
            elif self.awaits_overtaken(item, depth):
                return True
            elif group_parts.has_failed(item) and item.flags & HAS_PARENTS:
                if (delegated := inputs.read_delegate(ctx.txn, item.id)) is None:
                    remaining += self._list_unmet(item)
                elif not self._tolerates(delegated[1]) and self.is_lost(
                    delegated[0], depth=depth + 1, is_in_group=False
                ):
                    return True
        return False

    def awaits_overtaken(self, task: Task, depth: int) -> bool:
        """Return whether a dead task has failed only by awaiting lost items, of which at least one is overtaken."""
        ids = read_sole_causes(self._ctx, task) if self._follows_waits else []
        error, overtaken_count = self.error, len(self._overtaken_ids)
        are_lost = all(self.is_lost(id, depth=depth + 1, is_in_group=False) for id in ids)
        if not are_lost or len(self._overtaken_ids) == overtaken_count:
            self.error = error
            return False
        message = stored_text.RETRY_AWAITS_OVERTAKEN(target=self._target.hex(), id=self._overtaken_ids[-1].hex())
        self.error = message.to_error(InvalidState)
        return True

    def _is_left(self, item: Task | Group) -> bool:
        has_failed = group_parts.has_failed(item) or (
            item.is_cancelled if isinstance(item, Group) else item.is_stopping
        )
        error = delegation.validate_restart(self._ctx, item, self._target) if has_failed else None
        self.error = error or self.error
        if error is not None and overtaking.is_overtaken(self._ctx.txn, item.id):
            self._overtaken_ids.append(item.id)
        return error is not None

    def _tolerates(self, parameter: str) -> bool:
        """Return whether a task can complete with the failed group that it has returned, and receives as this input."""
        return self._ctx.state_format >= WITHDRAWALS_FORMAT and parameter[-1:] in tuple(GROUP_MARKERS)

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


# ---- Failed waits ----
# Reads which awaited tasks have failed a durable task, from the end of its step log.
#
# Such an attempt ends with a TASKS record for each failed wait, and then a RETRY record with the keys of all operations
# that the next attempt repeats. Only a SETTLED_ROW may follow. The state machine calls this code, so it does not use
# ``step_record.decode``.

RECORDS_MAX: Final = 100
_RECORD_BYTES_MAX: Final = 4 * limits.KIB


def read_sole_causes(ctx: ReadContext, task: Task) -> list[bytes]:
    """Return the tasks and groups whose failed waits are all that the retry of a dead task would repeat.

    The list is empty if the retry would repeat anything else, or if the records are too many to read.
    """
    count = step_log.count_records(ctx.txn, task) if task.state is State.DEAD else 0
    if count and ctx.state_format >= UNWINDING_FORMAT and step_log.read_last_record(ctx.txn, task) == SETTLED_ROW:
        count -= 1
    match _read_fields(ctx, task, count - 1, Kind.RETRY) if count else None:
        case [_kind, _key, _name, _ms, list(retried), *_] if all(type(key) is bytes for key in retried):
            remaining, ids = set(retried), []
        case _:
            return []
    for number in range(count - 1)[::-1][:RECORDS_MAX]:
        match _read_fields(ctx, task, number, Kind.TASKS):
            case [_kind, bytes(key), _name, _ms, [bytes(id)], _for_ms, _until_ms, True, *_] if (
                len(id) == limits.ID_BYTES
            ):
                ids += [id] if key in remaining else []
                remaining.discard(key)
            case _:
                break
    return [] if remaining else ids


def _read_fields(ctx: ReadContext, task: Task, number: int, kind: Kind) -> Any:
    """Return the fields of a short, well-formed record of this kind, or None."""
    row = ctx.txn.get(Table.HISTORY, keys.step_log_row(task.id, number)) or b""
    ctx.read_bytes += len(row)
    record = row[step_log.TIME_BYTES :]
    if len(record) > _RECORD_BYTES_MAX or record[KIND_OFFSET : KIND_OFFSET + 1] != bytes([kind]):
        return None
    try:
        return cbor.loads(record)
    except ValueError:
        return None
