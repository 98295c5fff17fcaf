"""The *pause record*, which stores why a durable task is paused: where its code no longer matches its step history.

``pause.py`` explains when the record is written and deleted.
"""

from typing import Any, NamedTuple

from tq.model import cbor
from tq.model.divergence import Divergence
from tq.model.enums import Reason
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.tasks.task import HAS_CHECKPOINT_OR_STEPS, Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


class Pause(NamedTuple):
    """The latest divergence of a task that has made no progress since.

    Attributes:
        fence: The fence of the attempt that reported the divergence.
        tries: The number of consecutive runs that have diverged.
        since_ms: The log time at which the first of these runs diverged.
        body: The body of the PAUSE outcome.
        deferred: ``[action, call, by, allow_repeat]`` of a resolution that arrived while a try was running, or None.
        workers: If a bug has paused the task, a hash of the worker sessions that could run it at that time.
        fallback: The name of the fallback worker that has tried the task last, and the body of its PAUSE outcome.
    """

    fence: int
    tries: int
    since_ms: int
    body: list[Any]
    deferred: list[Any] | None = None
    workers: bytes | None = None
    fallback: tuple[str, list[Any]] | None = None

    @property
    def divergence(self) -> Divergence:
        """Where the code stopped matching the step history, decoded from the worker's report (``body``)."""
        return Divergence(*self.body)

    def describe_fallback(self) -> tuple[str, str] | None:
        """Return the name of the fallback worker that could not continue the task, and the reason."""
        return self.fallback and (self.fallback[0], Divergence(*self.fallback[1]).describe())


def is_paused(task: Task) -> bool:
    """Return whether a task is paused because its code has diverged from its step history.

    Such a task waits for an operator to resolve the mismatch, or for its next automatic try.
    """
    return task.reason == Reason.DIVERGED


def read(txn: ReadTxn, id: bytes) -> Pause | None:
    raw = txn.get(Table.KEYS, keys.pause(id))
    return None if raw is None else Pause(*cbor.loads(raw))


def write(ctx: ApplyContext, task: Task, pause: Pause) -> None:
    """Store why a task is paused. Unless it already had such a record, increase its queue's count of paused tasks."""
    if ctx.txn.get(Table.KEYS, keys.pause(task.id)) is None:
        ctx.counts.add(keys.count_paused(task.queue), 1)
    omitted = 0 if pause.fallback is not None else 1 if pause.workers is not None else 2
    ctx.txn.put(Table.KEYS, keys.pause(task.id), cbor.dumps(list(pause[: len(pause) - omitted])))


def clear(ctx: ApplyContext, task: Task) -> None:
    """Delete a task's pause record, if it has one. Only a task with steps can, so the flag saves most lookups."""
    if task.flags & HAS_CHECKPOINT_OR_STEPS and ctx.txn.delete(Table.KEYS, keys.pause(task.id)):
        ctx.counts.add(keys.count_paused(task.queue), -1)
