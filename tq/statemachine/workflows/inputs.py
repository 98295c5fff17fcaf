"""Results that tasks take from those they depend on: who needs whose, and for how long they are kept.

A task may name parents whose results, or errors, its handler gets. Not every worker can hand them over. So such a task
stands in a line of its own, of its type with the bit TAKING, and only a session that knows ``Feature.INPUTS`` is
granted from it.

A parent stays, with its result and whatever its retention says, until each task that takes from it has completed or was
purged. Its times begin then. Until then it is KEPT without a timer. The members of a group, which may be many, are not
touched when somebody begins or ceases to need them: whenever one is to go, it is looked whether it may.

| key                        | value                                                                  |
|----------------------------|------------------------------------------------------------------------|
| inputs of a task           | CBOR [[parent, what for] ...]                                          |
| taker of a parent          | empty: may still need it                                               |
| followed, of a task        | CBOR [id of a task or group, what for], see ``delegation.py``           |
| freed parent               | u64: log time since when nobody does                                   |

Who takes is known from the submit on, so a result that is there when a task is accepted is there when it starts.
"""

from __future__ import annotations

from typing import Final

from tq import limits
from tq.errors import InvalidState
from tq.model import cbor
from tq.model.enums import FINAL_STATES, State
from tq.model.task_spec import Inputs
from tq.statemachine import format_version, stored_text
from tq.statemachine.attempts.feature_queues import NEEDS_INPUTS, NEEDS_STEPS
from tq.statemachine.commands import WORKFLOW_RULES_FORMAT
from tq.statemachine.durable import step_log, suspension_record
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

SCANNED_MAX: Final = 100


def next_attempt_inputs(txn: ReadTxn, task: Task) -> Inputs:
    """What its next attempt gets."""
    if not task.flags & t.HAS_PARENTS:
        return ()
    followed = read_delegate(txn, task.id)
    return read_inputs(txn, task.id) if followed is None else (followed,)


def read_delegate(txn: ReadTxn, id: bytes) -> tuple[bytes, str] | None:
    """The task or group to which a handler has left this one (``delegation.py``), and what for."""
    raw = txn.get(Table.KEYS, keys.followed(id))
    if raw is None:
        return None
    other, to = cbor.loads(raw)
    return other, to


def read_inputs(txn: ReadTxn, id: bytes) -> Inputs:
    raw = txn.get(Table.KEYS, keys.inputs(id))
    return () if raw is None else tuple([(parent, to) for parent, to in cbor.loads(raw)])


def is_result_gone(txn: ReadTxn, parent: bytes) -> bool:
    """Nobody can take from this task, or group, any more."""
    raw = txn.get(Table.TASKS, parent)
    if raw is None:
        found = group.read(txn, parent)
        return found is None or found.member_rows < sum(found.counts)
    return t.state_of(raw) is State.COMPLETED and txn.get(Table.RESULTS, parent) is None


def queue_and_lane(txn: ReadTxn, task: Task) -> tuple[int, int]:
    """Queue and line, as in READY."""
    line = task.type
    if next_attempt_inputs(txn, task):
        line |= NEEDS_INPUTS
    if step_log.count_records(txn, task):
        line |= NEEDS_STEPS
    return task.queue, line


def save(txn: Txn, id: bytes, inputs: Inputs) -> None:
    txn.put(Table.KEYS, keys.inputs(id), cbor.dumps(inputs))
    txn.put_many(Table.KEYS, [(keys.input_consumer(parent, id), b"") for parent, _to in inputs])
    txn.delete_many(Table.KEYS, txn.get_many(Table.KEYS, [keys.freed(parent) for parent, _to in inputs]))


def save_delegate(txn: Txn, id: bytes, other: bytes, to: str) -> None:
    txn.put(Table.KEYS, keys.followed(id), cbor.dumps([other, to]))
    txn.put(Table.KEYS, keys.input_consumer(other, id), b"")
    txn.delete(Table.KEYS, keys.freed(other))


def remove_consumer(txn: Txn, task: Task) -> list[bytes]:
    """It needs nothing any more. The parents that nobody needs now."""
    free = []
    for parent in dict.fromkeys(
        [parent for parent, _to in (*read_inputs(txn, task.id), *next_attempt_inputs(txn, task))]
    ):
        if txn.delete(Table.KEYS, keys.input_consumer(parent, task.id)) and find_consumer(txn, parent) is None:
            free.append(parent)
    return free


def find_consumer(txn: ReadTxn, parent: bytes) -> bytes | None:
    """A task that may still need the result of this one."""
    return next(iter(list_consumers(txn, parent, 1)), None)


def list_consumers(txn: ReadTxn, parent: bytes, most: int) -> list[bytes]:
    start = keys.freed(parent)
    return [key[len(start) :] for key, _ in txn.scan(Table.KEYS, start + b"\0", keys.prefix_end(start), most)]


def has_consumer(txn: ReadTxn, task: Task) -> bool:
    return bool(task.flags & t.HAS_CHILDREN) and find_consumer(txn, task.id) is not None


def find_purge_blocker(txn: ReadTxn, task: Task) -> bytes | None:
    """A task that may still need the result of this one, or that of a group it is in."""
    taker = find_direct_blocker(txn, task.id, task.state) if task.flags & t.HAS_CHILDREN else None
    member = task.member
    while taker is None and member is not None:
        round_it = group.read(txn, member.group)
        taker = None if round_it is None else find_direct_blocker(txn, round_it.id, round_it.state)
        member = None if round_it is None else round_it.member
    return taker


def find_direct_blocker(txn: ReadTxn, id: bytes, state: State) -> bytes | None:
    """Who keeps an ended task or group from being purged by hand: it takes its result. What was skipped because of it
    does not; in states of older formats, which do not keep that for long, it does."""
    if format_version.load(txn) < WORKFLOW_RULES_FORMAT:
        return find_consumer(txn, id)
    if state is State.COMPLETED:
        return find_consumer(txn, id) or _find_durable_owner(txn, id)
    takers = [(taker, txn.get(Table.TASKS, taker)) for taker in list_consumers(txn, id, SCANNED_MAX)]
    found = next((taker for taker, raw in takers if raw is None or t.state_of(raw) is not State.SKIPPED), None)
    return found or _find_durable_owner(txn, id)


def _find_durable_owner(txn: ReadTxn, id: bytes) -> bytes | None:
    """One that has not ended, and has submitted it or waited for it last. A group is whose its first member is."""
    here = id
    for _ in range(limits.GROUP_DEPTH_MAX):
        line = keys.dependent(here)
        for key, value in txn.scan(Table.KEYS, line, keys.prefix_end(line), SCANNED_MAX):
            asker = key[len(line) :]
            raw = txn.get(Table.TASKS, asker)
            if raw is None or t.state_of(raw) in FINAL_STATES:
                continue
            last = suspension_record.read(txn, asker) if here == id else None
            if value == keys.KEPT_FOR or (last is not None and id in last.ids):
                return asker
        first = next(iter(group.read_members(txn, here, b"", 1)), None)
        if first is None:
            break
        here = first.id
    return None


def purge_error(taker: bytes | None) -> InvalidState | None:
    """Why a task or group cannot be purged."""
    if taker is None:
        return None
    return InvalidState(stored_text.RESULT_NEEDED.format(id=taker.hex()), detail={"task": taker.hex()})


def retention_start_ms(txn: ReadTxn, task: Task) -> int:
    """From when on the times of an ended task run."""
    raw = txn.get(Table.KEYS, keys.freed(task.id)) if task.flags & t.HAS_CHILDREN else None
    return task.ended_ms if raw is None else keys.unpack_u64(raw)
