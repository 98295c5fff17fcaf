"""Stores which result types a task's parent can read, and which ones the task itself can read.

``result_types.py`` explains the rules. The row ``expected_result(task)`` in KEYS is a CBOR array of the fields of
``Expectations``, and lasts until the task is purged.
"""

from typing import Final, NamedTuple

from tq.model import cbor
from tq.model.step_record import Kind
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

_NOTE: Final = bytes([Kind.PASSED])
_WAIT: Final = bytes([Kind.TASKS])


class Expectations(NamedTuple):
    """One task's row, as a child and as a parent.

    Attributes:
        parent: The ID of the durable task that reads this task's result, or nothing.
        awaited_type: The task type that the parent has submitted. It differs in a workflow that a child has returned.
        hashes: The hash that this task expects for each task type that it has submitted.
        was_redirected: Whether its children have sent it to a fallback worker since it last extended its history.
    """

    parent: bytes
    awaited_type: str
    hashes: dict[str, str]
    was_redirected: bool = False

    def encode(self) -> bytes:
        return cbor.dumps(list(self))


def read(txn: ReadTxn, id: bytes) -> Expectations:
    raw = txn.get(Table.KEYS, keys.expected_result(id))
    return Expectations(b"", "", {}) if raw is None else Expectations(*cbor.loads(raw))


def write(txn: Txn, id: bytes, expectations: Expectations) -> None:
    txn.put(Table.KEYS, keys.expected_result(id), expectations.encode())


def on_records(ctx: ApplyContext, task: Task, kinds: set[bytes]) -> None:
    """Adopt the hashes of the worker that has appended step records of these kinds.

    A wait or a note, such as that of a pause, does not commit the task to that worker's release.
    """
    stored = read(ctx.txn, task.id)
    if stored.hashes and kinds - {_NOTE}:
        own = ctx.sessions[task.session].result_hashes if kinds - {_NOTE, _WAIT} else {}
        hashes = {type_: own.get(type_, expected) for type_, expected in stored.hashes.items()}
        if hashes != stored.hashes or stored.was_redirected:
            write(ctx.txn, task.id, stored._replace(hashes=hashes, was_redirected=False))
