"""Queues the cancellation of a recorded workflow, which ``cancel_parts.py`` carries out."""

from typing import NamedTuple

from tq.model import cbor
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.workflows import group, records
from tq.statemachine.workflows.records import Cancellation, Workflow
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair, ReadTxn


class CancelRequest(NamedTuple):
    """How to cancel a workflow's parts.

    Attributes:
        parent: The durable task whose retry restarts the parts (``durable/cancelled_children.py``), or empty.
        since_ms: Other dependencies of the steps are cancelled too if they are not older than this. None spares them.
        spares_handlers: Whether the error handlers run, as they do after any other cancellation of a step.
        is_direct: Whether the caller has named the last step, which is then cancelled even if tasks wait for it.
    """

    grace_ms: int
    parent: bytes = b""
    since_ms: int | None = None
    spares_handlers: bool = False
    is_direct: bool = False


def queue(ctx: ApplyContext, workflow: Workflow, request: CancelRequest, *, with_owner: bool = False) -> None:
    """Mark a workflow as cancelled, and have its parts cancelled before any other queued work.

    A cleanup or retry that is queued too therefore finds every part cancelled or stopping, however deep the workflows
    that those parts have returned are nested.
    """
    cancellation = Cancellation.WITH_OWNER if with_owner else workflow.cancellation or Cancellation.DIRECT
    records.write(ctx.txn, workflow._replace(cancellation=cancellation, restarted_by=request.parent))
    work = [group.CANCEL_WORKFLOW, workflow.id, b"", workflow.part_count, list(request)]
    ctx.txn.put(Table.KEYS, keys.workflow_cancellation(keys.POSITION.pack(*ctx.next_position())), cbor.dumps(work))
    ctx.has_workflow_work = True


def read_oldest(txn: ReadTxn) -> Pair | None:
    """Return the key and the work item of the oldest cancellation that has not reached all of its parts, or None."""
    return txn.first(Table.KEYS, keys.workflow_cancellation(), keys.prefix_end(keys.workflow_cancellation()) or b"")
