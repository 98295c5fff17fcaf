"""Read access to the stored record of what a suspended task waits for. ``suspend.py`` writes the record.

The record is the CBOR array ``[fence, position, *body of the WAIT outcome]``. It stays until the task's next wait, so
that a repeated report can be recognized.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from tq.model import cbor
from tq.model.enums import Reason, State
from tq.model.reports import WaitBody
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


class Suspension(NamedTuple):
    """One wait of a durable task.

    Attributes:
        fence: The fence of the attempt that reported the wait.
        position: The task's position while it is suspended. Its child rows at the awaited items carry the same value.
        items: ``[id, is_child]`` for each awaited task or group. A child is an item that the task submitted itself.
        until_ms: The log time at which the task resumes in any case, or None.
        has_progressed: Whether the run used what had woken it.
        other_children: The IDs of children that do not wake the task when they finish.
        signals: The names of the signals that wake the task.
    """

    fence: int
    position: bytes
    items: list[list[Any]]
    until_ms: int | None
    has_progressed: bool
    other_children: Sequence[bytes] = ()
    signals: Sequence[str] = ()

    @property
    def ids(self) -> list[bytes]:
        """The IDs of the awaited tasks and groups."""
        return [id for id, _is_child in self.items]

    @property
    def children(self) -> list[bytes]:
        """The IDs of the tasks and groups that the task submitted itself, whether or not it awaits them."""
        _fence, _position, *body = self
        return WaitBody.decode(body).children


def is_suspended(task: Task) -> bool:
    """Return whether a durable task has released its worker until a sleep or wait ends."""
    return task.reason == Reason.ASLEEP


def waits_for_limits(task: Task) -> bool:
    """Return whether a task is pending with the limits of one of its steps. Its other waits still apply."""
    return task.named is not None and bool(task.named.request) and task.state is State.PENDING


def wake_time_ms(txn: ReadTxn, task: Task) -> int | None:
    """Return the log time at which a suspended task resumes at the latest, or None if there is no such time."""
    suspension = read(txn, task.id) if is_suspended(task) else None
    return None if suspension is None else suspension.until_ms


def awaited_signals(txn: ReadTxn, task: Task) -> Sequence[str]:
    """Return the names of the signals for which the task is suspended now."""
    suspension = read(txn, task.id) if is_suspended(task) or waits_for_limits(task) else None
    return () if suspension is None else suspension.signals


def read(txn: ReadTxn, id: bytes) -> Suspension | None:
    """Return a task's current or most recent wait, or None if it has never waited."""
    raw = txn.get(Table.KEYS, keys.awaited(id))
    return None if raw is None else Suspension(*cbor.loads(raw))
