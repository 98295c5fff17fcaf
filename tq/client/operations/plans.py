"""Sends one request of a workflow, which the broker either applies at once or stores as part of a plan."""

from typing import Any, Final

from tq.client.effects import Operation, SendRequest, bind_request, expect_reply
from tq.client.operations.base import BaseOperations
from tq.client.parent_task import Placement, Upload, with_workflow
from tq.client.requests import RequestFactory
from tq.errors import BrokerUnavailable, NotFound
from tq.model.positions import SUBMIT_ITEM_ERROR
from tq.protocol import messages as m
from tq.util.units import Seconds

RESENDS_MAX: Final = 10
"""How often a request is repeated if no broker responds, where giving up would lose a result."""


def send_part(
    operations: BaseOperations, request: RequestFactory, placement: Placement | None, timeout: Seconds | None
) -> Operation[Any]:
    """Send a submission and return its reply. If it commits a plan, first wait until all of the plan's tasks exist."""
    reply = yield SendRequest(with_workflow(request, placement), operations.deadline_ms(timeout))
    if placement is None or (upload := placement.upload) is None or placement.request is None:
        return reply
    items = [*expect_reply(reply, m.SubmitReply).items, *(reply.groups or ())]
    if not any(item and item[SUBMIT_ITEM_ERROR] is not None for item in items):
        upload.stored, upload.is_complete = placement.request.number + 1, placement.batch.is_last
        if upload.is_complete and placement.batch.owner is None:
            yield from _await_creation(operations, upload, reply.index, timeout)
    return reply


def _await_creation(operations: BaseOperations, upload: Upload, index: int, timeout: Seconds | None) -> Operation[None]:
    after, resends_left = None, RESENDS_MAX
    while True:  # Each reply follows a further log entry, which creates tasks, or has a further page.
        request = bind_request((index, after), lambda rid, position: m.GetPlan(rid, upload.id, *position))
        try:
            reply = yield from operations.request(request, m.PlanReply, timeout)
        except (BrokerUnavailable, NotFound) as error:
            if isinstance(error, NotFound) and "reason" in error.detail:  # This error has stopped the creation.
                raise
            if isinstance(error, BrokerUnavailable) and resends_left:
                resends_left -= 1
                continue
            raise BrokerUnavailable(
                "the broker has accepted the whole workflow and will start it, so do not submit it again. "
                f"Confirming that its tasks exist has failed: {error.message}",
                detail={"sent": True},
            ) from error
        if reply.corrections is None:
            index = reply.index + 1
        elif reply.corrections:
            upload.corrections |= {row[0]: row[1] for row in reply.corrections}
            after, _actual_id = reply.corrections[-1]
        else:
            return
