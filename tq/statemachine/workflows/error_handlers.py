"""Gives a recorded workflow's error handler a new task for each failure.

Retrying the parent that has released a handler (``released_handlers.py``) creates the handler's *successor*. That copy
waits for the next failure, and is a part of the same workflow or group. Running the same task again would reuse its
steps, and its ID, which handlers pass to other systems as an idempotency key. It may also still be running.
"""

from hashlib import blake2b
from typing import Final
from uuid import UUID

from tq import limits
from tq.model.enums import FINAL_STATES, RUN_AGAIN_HEADER, RUN_HEADER, State
from tq.model.task_spec import Spec
from tq.model.workflow_parts import PARTS_MAX, PartRole
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts.default_policy import encode_in_format
from tq.statemachine.tasks.submit import submit_unchanged
from tq.statemachine.tasks.task import Membership, Task
from tq.statemachine.tasks.transitions import load, must_load, read_spec, save
from tq.statemachine.workflows import dependency_edges, group, inputs, records
from tq.statemachine.workflows.edge_rows import read_edges
from tq.statemachine.workflows.records import Part, Workflow
from tq.store import keys
from tq.store.tables import Table

HANDLERS_MAX: Final = 1_000  # How many handlers of one parent a retry copies.
_KEPT_ID_BYTES: Final = 9  # The time, version and variant of a UUIDv7. The time also marks a durable task's children.


def renew(ctx: ApplyContext, parent: bytes) -> None:
    """Create the successors of the handlers that a task or group has released. Call this after its retry."""
    prefix = keys.released_handlers(parent)
    for key, _ in ctx.txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), HANDLERS_MAX):
        ctx.txn.delete(Table.KEYS, key)
        handler = load(ctx, key.removeprefix(prefix))
        # A handler that has ended without starting is restored by the retry of its workflow or group.
        if handler is not None and (handler.fence or handler.state not in (*FINAL_STATES, State.WAITING)):
            _create_successor(ctx, handler)


def _create_successor(ctx: ApplyContext, handler: Task) -> None:
    # The ID is derived so that a handler that is restored and released again gets no second successor.
    id = handler.id[:_KEPT_ID_BYTES] + blake2b(handler.id, digest_size=limits.ID_BYTES - _KEPT_ID_BYTES).digest()
    workflow = records.find_creator(ctx.txn, handler)
    if workflow is None or dependency_edges.read_state(ctx.txn, id)[0] is not None:
        return
    with ctx.use_state_format():
        submit_unchanged(ctx, encode_in_format(_copy_spec(ctx, handler, id), ctx.state_format), checks_length=False)
    if load(ctx, id) is None:  # The copy exceeds a limit, such as that for the size of headers.
        return
    if records.is_own_part(ctx.txn, workflow.id, handler.id):
        _add_part(ctx, workflow, handler.id, id)
    elif handler.member is not None:
        successor, position = must_load(ctx, id), keys.POSITION.pack(*ctx.next_position())
        group.join(ctx, successor, Membership(handler.member.group, position, True, group.UNCOUNTED))
        save(ctx, successor)


def _copy_spec(ctx: ApplyContext, handler: Task, id: bytes) -> Spec:
    """Return the handler's spec without the keys that would make its successor a duplicate, or purged dependencies."""
    txn = ctx.txn
    edges = tuple([edge for edge in read_edges(txn, handler.id) if records.read_item(txn, edge[0]) is not None])
    kept_inputs = tuple(
        [each for each in inputs.read_inputs(txn, handler.id) if not inputs.is_result_gone(txn, each[0])]
    )
    spec = read_spec(ctx, handler.id)
    headers = dict(spec.headers) | {RUN_AGAIN_HEADER: str(UUID(bytes=handler.id))}
    headers.pop(RUN_HEADER, None)
    return spec._replace(
        id=id,
        depends_on=edges,
        inputs=kept_inputs,
        headers=tuple(sorted(headers.items())),
        idempotency_key=None,
        unique=None,
        unique_ms=None,
        kept_for=None,
    )


def _add_part(ctx: ApplyContext, workflow: Workflow, handler_id: bytes, id: bytes) -> None:
    if workflow.is_submitted and workflow.part_count < PARTS_MAX - 1:
        number, workflow = workflow.part_count, workflow._replace(part_count=workflow.part_count + 1)
    else:  # The following numbers belong to the parts that have yet to be created.
        number = records.read_part_number(ctx.txn, handler_id)
    records.add_part(ctx.txn, workflow.id, Part(number, id, PartRole.ERROR_HANDLER), is_owned=True)
    records.write(ctx.txn, workflow._replace(owned_count=workflow.owned_count + 1))
