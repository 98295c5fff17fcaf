"""Finds the tasks whose delays ``inline`` skips after a request."""

from contextlib import suppress

from tq.errors import TqError
from tq.model.task_spec import Spec, parse_each
from tq.protocol import messages as m
from tq.statemachine.durable import signals
from tq.statemachine.workflows import lookup, records
from tq.store.txn import ReadTxn


def find_started_tasks(txn: ReadTxn, request: m.Message, now_ms: int) -> list[bytes]:
    """Return the IDs of the tasks that a request has submitted, retried, rerun, updated or signalled."""
    with suppress(TqError):  # The broker has rejected the request with the same error.
        match request:
            case m.SubmitTask(specs=specs):
                return [spec.id for spec in parse_each(specs) if isinstance(spec, Spec)]
            case m.RetryTasks(ids=list(ids)):
                return ids
            case m.RunAgain(id=id):
                return [id]
            case m.RetryWorkflow(id=id):
                workflow = lookup.find_workflow(txn, id) or records.read_reported(txn, id)
                parts = [] if workflow is None else records.read_parts_from(txn, workflow.id, 0, workflow.part_count)
                return [id, *[part.id for part in parts]]
            case m.Signal(to=to) | m.UpdateTask(task=to):
                address, spec = signals.parse_receiver(to)
                receiver = signals.find_receiver(txn, address, now_ms, may_start=spec is not None)
                return [] if receiver is None else [receiver]
    return []
