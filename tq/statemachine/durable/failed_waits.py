"""Reads which awaited tasks have failed a durable task, from the end of its step log.

Such an attempt ends with a TASKS record for each failed wait, and then a RETRY record with the keys of all operations
that the next attempt repeats. Only a SETTLED_ROW may follow. The state machine calls this code, so it does not use
``step_record.decode``.
"""

from typing import Any, Final

from tq import limits
from tq.model import cbor
from tq.model.enums import State
from tq.model.step_record import KIND_OFFSET, SETTLED_ROW, Kind
from tq.statemachine.apply_context import ReadContext
from tq.statemachine.durable import step_log
from tq.statemachine.log_formats import UNWINDING_FORMAT
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table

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
