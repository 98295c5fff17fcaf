"""Of a task that ended and is being undone: which undos are held up or were refused, and by what."""

from __future__ import annotations

from typing import Any, Final

from tq.model.task_spec import parse
from tq.statemachine.durable import step_log
from tq.statemachine.queues import queue_settings
from tq.statemachine.queues.interning import find_number
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

REFUSED_SHOWN: Final = 100


def begun(txn: ReadTxn, task: Task, known: step_log.Head, facts: dict[str, Any], *, is_named: bool) -> str:
    """is_named: who asks may see the names of all queues."""
    facts["is_undone"] = True
    why = "; what it did is undone by other tasks"
    waiting = next(step_log.undos_back(txn, task.id, known.left), None) if known.undo_ms else None
    if waiting is not None:
        why += f", of which {_held_up(txn, waiting[1], is_named=is_named)}"
    refused = step_log.refused_undos(txn, task.id, REFUSED_SHOWN)
    if refused:
        facts["refused_undos"] = refused
        _id, type_, message = refused[0]
        others = f", and {len(refused) - 1} more were refused" if len(refused) > 1 else ""
        why += f"; but {type_!r} was refused, which would have undone a step: {message}{others}"
    return why


def _held_up(txn: ReadTxn, undo: bytes, *, is_named: bool) -> str:
    spec = parse(undo)
    if not is_named:
        return "the next one waits for room in its queue"
    number = find_number(txn, keys.KIND_QUEUE, spec.queue)
    most = None if number is None else queue_settings.of_queue(txn, number).max_length
    if number is not None and most is not None:
        length = sum(keys.unpack_u64(txn.get(Table.COUNTS, key)) for key in queue_settings.length_keys(number))
        if length >= most:
            return f"the next one, {spec.type!r}, waits for room in queue {spec.queue!r}, which is full, {length} of {most}"
    return f"the next one, {spec.type!r}, waits for room for it in queue {spec.queue!r}"
