"""Records which tasks and groups were cancelled on their own, so that no other retry restarts them.

An item is *withdrawn* if a caller has cancelled it by its ID, by its key or with a filter. It is not withdrawn if it
was cancelled together with its workflow, group or parent. Only a retry that names a withdrawn item, or a filter that
selects the state ``cancelled``, restarts it.

The record is a row under ``keys.withdrawn(id)``, because a task's header has no flag left. It lasts until the
item is retried or purged, even if a deadline ends the task before it has stopped.
"""

from typing import Final

from tq.errors import InvalidState
from tq.model.enums import FINAL_STATES
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.log_formats import WITHDRAWALS_FORMAT
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn
lazy from tq.statemachine.workflows.group_record import Group

_SKIPS_UNWINDING: Final = b"\1"


def record(ctx: ApplyContext, item: Task | Group, *, successor: bytes = b"") -> None:
    """Withdraw an item that is about to be cancelled. One that has finished or is cleaning up cannot be cancelled.

    ``successor`` is the ID of the task whose submission cancels it.
    """
    if ctx.state_format < WITHDRAWALS_FORMAT or item.state in FINAL_STATES:
        return
    if not (isinstance(item, Task) and (item.is_cleaning_up or skips_unwinding(ctx.txn, item))):
        ctx.txn.put(Table.KEYS, _key(item), successor or find_successor(ctx.txn, item) or b"")


def record_outdated(txn: Txn, task: Task, successor: bytes) -> None:
    """Withdraw a task that had already failed when ``successor`` took its unique key."""
    if not is_withdrawn(txn, task):
        txn.put(Table.KEYS, _key(task), successor)


def skip_unwinding(txn: Txn, task: Task) -> None:
    """Withdraw a task whose cleanup has not started, and note that the cleanup is to leave its blocks open."""
    txn.put(Table.KEYS, _key(task), _SKIPS_UNWINDING)


def skips_unwinding(txn: ReadTxn, task: Task) -> bool:
    return txn.get(Table.KEYS, _key(task)) == _SKIPS_UNWINDING


def is_withdrawn(txn: ReadTxn, item: Task | Group) -> bool:
    return txn.get(Table.KEYS, _key(item)) is not None


def find_successor(txn: ReadTxn, item: Task | Group) -> bytes | None:
    """Return the ID of the task whose submission has replaced this one (``superseding.py``), or None."""
    row = txn.get(Table.KEYS, _key(item))
    return row if row and row != _SKIPS_UNWINDING else None


def clear(txn: Txn, item: Task | Group) -> None:
    txn.delete(Table.KEYS, _key(item))


def validate_retry(txn: ReadTxn, item: Task | Group, target: bytes) -> InvalidState | None:
    """Return an error if ``item`` is withdrawn. ``target`` is the task or group whose retry would restart it."""
    if not is_withdrawn(txn, item):
        return None
    return stored_text.RETRY_OF_WITHDRAWN(target=target.hex(), id=item.id.hex()).to_error(InvalidState)


def _key(item: Task | Group) -> bytes:
    return keys.withdrawn(item.id if isinstance(item, Task) else item.original or item.id)
