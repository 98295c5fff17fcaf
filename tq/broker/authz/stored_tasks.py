"""Keeps the tasks that a restricted API key stores for later submission, such as a schedule's, in its own queues."""

from __future__ import annotations

from tq.broker.authz.queue_filter import check_queues
from tq.broker.core.requester import Requester
from tq.model.declared_options import DEFAULT_QUEUE, pin_queue
from tq.model.task_spec import parse
from tq.statemachine.apply import StateMachine
from tq.statemachine.log_formats import MANIFESTS_FORMAT


def resolve_queue(machine: StateMachine, requester: Requester, task: bytes) -> bytes:
    """Give a restricted caller's encoded task the queue that is published now, which later deploys do not change.

    Raises a ``TqError`` if the task is invalid, or if the caller may not use that queue.
    """
    if requester.principal.queues.is_unrestricted or machine.format < MANIFESTS_FORMAT:
        return task
    if parse(task).queue != DEFAULT_QUEUE:
        return task
    queue = parse(machine.manifests.preview(task)).queue
    check_queues(requester, [queue])
    return pin_queue(task, queue)
