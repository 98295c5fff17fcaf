"""Keeps the tasks that a restricted API key stores for later submission, such as a schedule's, in its own queues."""

from tq.broker.authz.queue_filter import check_new_id, check_queues
from tq.broker.authz.scoped_ids import is_hidden_id
from tq.broker.core.requester import Requester
from tq.errors import TqError
from tq.model.declared_options import DEFAULT_QUEUE, pin_queue
from tq.model.task_spec import encode, parse
from tq.protocol.access import restricted_names
from tq.statemachine.apply import StateMachine
from tq.store.txn import ReadTxn


def resolve_queue(machine: StateMachine, requester: Requester, task: bytes) -> bytes:
    """Give a restricted caller's encoded task the queue that is published now, which later deploys do not change.

    Raises a ``TqError`` if the task is invalid, or if the caller may not use that queue.
    """
    if requester.principal.queues.is_unrestricted or parse(task).queue != DEFAULT_QUEUE:
        return task
    queue = parse(machine.manifests.preview(task)).queue
    check_queues(requester, [queue])
    return pin_queue(task, queue)


def restrict_undo(txn: ReadTxn, requester: Requester, undo: bytes) -> bytes:
    """Return an encoded compensation without its dependencies on hidden tasks.

    A child's compensation is stored before the child on which it depends, so a missing dependency is not an error. The
    state machine ignores one that is still missing later. Dropping a hidden one thus makes it look the same.

    Raises a ``TqError`` if the caller may not use the compensation's queue, limits or ID.
    """
    if requester.principal.queues.is_unrestricted:
        return undo
    try:
        spec = parse(undo)
    except TqError:
        return undo  # The state machine reports the malformed task.
    check_queues(requester, restricted_names(spec))
    check_new_id(requester, spec.id, spec)
    kept = tuple([(id, condition) for id, condition in spec.depends_on if not is_hidden_id(txn, requester, id)])
    # The state machine sets a compensation's inputs itself.
    return undo if len(kept) == len(spec.depends_on) else encode(spec._replace(depends_on=kept, inputs=()))
