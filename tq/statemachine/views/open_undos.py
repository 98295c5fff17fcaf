"""Lists the compensations of a task that may still have to run, so that new code can be checked against them."""

from collections.abc import Callable
from typing import Any, Final

from tq import limits
from tq.model.enums import FINAL_STATES, State
from tq.model.task_spec import parse
from tq.statemachine.durable import step_log
from tq.statemachine.tasks.task import state_of
from tq.store.tables import Table
from tq.store.txn import ReadTxn

PAYLOADS_BYTES_MAX: Final = limits.MIB


def read_open_undos(txn: ReadTxn, id: bytes, may_see_queue: Callable[[str], bool]) -> tuple[list[list[Any]], int]:
    """Return ``[type, queue, content type, payload]`` for each unfinished compensation, and the payloads' size.

    A payload is None if it would take the total above ``PAYLOADS_BYTES_MAX``.
    """
    header = step_log.read_header_of(txn, id)
    if not header.undo_count or header.has_successor or _read_state(txn, id) is State.COMPLETED:
        return [], 0
    undos, size_bytes = [], 0
    for number, raw in step_log.iter_undos_reversed(txn, id, header.record_count):
        spec = parse(raw)
        is_submitted = header.is_undone and number >= header.undos_pending_below
        if (is_submitted and _read_state(txn, spec.id) in (None, *FINAL_STATES)) or not may_see_queue(spec.queue):
            continue
        payload = spec.payload if size_bytes + len(spec.payload) <= PAYLOADS_BYTES_MAX else None
        size_bytes += len(payload or b"")
        undos.append([spec.type, spec.queue, spec.content_type, payload])
    return undos, size_bytes


def _read_state(txn: ReadTxn, id: bytes) -> State | None:
    raw = txn.get(Table.TASKS, id)
    return None if raw is None else state_of(raw)
