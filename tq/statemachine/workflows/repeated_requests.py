"""Answers a repeated request of a recorded workflow with the duplicates that it found the first time.

Every other task of such a request is recognized by its ID. A duplicate has left no task under its ID, and the holder of
its unique key may have finished since. Submitting it again would then add a second task to the workflow.

A row, which lasts as long as the workflow's record, has CBOR ``[[position, existing ID], ...]``.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Protocol

from tq import limits
from tq.errors import TqError
from tq.model import cbor
from tq.model.enums import State, SubmitOutcome
from tq.model.positions import SUBMIT_ITEM_ID, SUBMIT_ITEM_OUTCOME
from tq.model.task_spec import parse, parse_each
from tq.statemachine.commands import SubmitParts
from tq.statemachine.workflows.dependency_edges import read_state
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


def save(txn: Txn, workflow_id: bytes, command: SubmitParts, items: list[Any]) -> None:
    """Store the duplicates of an accepted request, whose response ``items`` cover its tasks and then its groups."""
    if not any(item and item[SUBMIT_ITEM_OUTCOME] == SubmitOutcome.DUPLICATE for item in items[: len(command.specs)]):
        return
    ids = list_submitted_ids(command)
    found = [[at, item[SUBMIT_ITEM_ID]] for at, item in enumerate(items) if item and item[SUBMIT_ITEM_ID] != ids[at]]
    if found:
        txn.put(Table.KEYS, _key(workflow_id, ids), cbor.dumps(found))


def find_items(txn: ReadTxn, workflow_id: bytes, command: SubmitParts) -> list[Any] | None:
    """Return the response items for a request that was saved, or None."""
    prefix = keys.workflow_request(workflow_id, b"")
    if txn.first(Table.KEYS, prefix, keys.prefix_end(prefix) or b"") is None:
        return None
    ids = list_submitted_ids(command)
    raw = txn.get(Table.KEYS, _key(workflow_id, ids))
    if raw is None:
        return None
    for position, id in cbor.loads(raw):
        ids[position] = id
    states = [read_state(txn, id)[0] for id in ids]
    return [
        [int(SubmitOutcome.DUPLICATE), int(State.COMPLETED if state is None else state), id, None]
        for id, state in zip(ids, states, strict=True)
    ]


def list_submitted_ids(command: SubmitParts) -> list[bytes]:
    """Return the IDs of a request's tasks, followed by those of its groups. An invalid task has an empty ID."""
    task_ids = [b"" if isinstance(spec, TqError) else spec.id for spec in parse_each(command.specs)]
    return [*task_ids, *(id for id, *_ in command.groups)]


class _Request(Protocol):
    @property
    def specs(self) -> list[bytes]: ...

    @property
    def groups(self) -> list[Any]: ...


def submitted_id(request: _Request, position: int) -> bytes:
    """Return the ID of one item of an accepted request. Positions count its tasks, then its groups."""
    task_count = len(request.specs)
    return parse(request.specs[position]).id if position < task_count else request.groups[position - task_count][0]


def _key(workflow_id: bytes, ids: list[bytes]) -> bytes:
    return keys.workflow_request(workflow_id, blake2b(b"".join(ids), digest_size=limits.ID_BYTES).digest())
