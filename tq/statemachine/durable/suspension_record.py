"""What a function waits for that has been put aside (``suspend.py``), as the store has it. Nothing is changed here.

| key              | value                                                                                     |
|------------------|-------------------------------------------------------------------------------------------|
| awaited, of a task | CBOR [fence that said so, place of the rows at what it waits for, and the body of the outcome] |

It stays until the next wait, so that the same report is known when it comes again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from tq.model import cbor
from tq.model.enums import Reason
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


class Suspension(NamedTuple):
    """``place``: that of the task's header while it waits. ``items``: id, and whether it is its own. ``until_ms``: log
    time, or None. ``more``: of its own, whose ends do not wake it."""

    fence: int
    position: bytes
    items: list[list[Any]]
    until_ms: int | None
    has_progressed: bool
    other_children: Sequence[bytes] = ()

    @property
    def ids(self) -> list[bytes]:
        return [id for id, _is_own in self.items]

    @property
    def children(self) -> list[bytes]:
        """What the function has submitted itself."""
        return [*[id for id, is_own in self.items if is_own], *self.other_children]


def is_suspended(task: Task) -> bool:
    return task.reason == Reason.ASLEEP


def wake_time_ms(txn: ReadTxn, task: Task) -> int | None:
    """When a function that waits goes on in any case."""
    found = read(txn, task.id) if is_suspended(task) else None
    return None if found is None else found.until_ms


def read(txn: ReadTxn, id: bytes) -> Suspension | None:
    """What a task waits for, or has waited for last."""
    raw = txn.get(Table.KEYS, keys.awaited(id))
    return None if raw is None else Suspension(*cbor.loads(raw))
