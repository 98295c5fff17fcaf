"""``Inquiry``, which the parts of one explanation share, and the checks that apply to both tasks and groups."""

from typing import Final
from uuid import UUID

import attrs

from tq.auth.permissions import QueueScope
from tq.model.explain_facts import Clause, WireFacts, clause
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ReadContext
from tq.statemachine.attempts import history
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.stored_text import VisibilityCheck
from tq.statemachine.tasks import withdrawals
from tq.statemachine.tasks.task import Task, read_task
from tq.statemachine.views.retry_effects import find_stopping_predecessor
from tq.statemachine.workflows import delegation, futile_retries, records
from tq.statemachine.workflows.group_record import Group
from tq.store.txn import ReadTxn

LISTED_MAX: Final = 10


@attrs.frozen
class Inquiry:
    """One request for an explanation. A function that takes it may add details to ``facts``.

    Attributes:
        now_ms: The current log time.
        workers: Consulted only for a task that needs a worker. With None, workers are not mentioned.
        is_visible: Tells which other tasks and groups may be named. None allows all.
        scope: The queues and limits that may be named.
    """

    txn: ReadTxn
    now_ms: int
    workers: Workers | None
    is_visible: VisibilityCheck
    scope: QueueScope
    facts: WireFacts

    def may_see(self, id: bytes) -> bool:
        return self.is_visible is None or self.is_visible(id)

    def visible_id(self, id: bytes | None) -> bytes | None:
        return id if id is not None and self.may_see(id) else None

    def ms_until(self, time_ms: int) -> int:
        return max(0, time_ms - self.now_ms)

    def ms_since(self, time_ms: int) -> int:
        return max(0, self.now_ms - time_ms)


def check_retry(inquiry: Inquiry, item: Task | Group) -> Clause | None:
    """Apply the checks with which RETRY rejects an unsuccessful item because of its parts or the tasks it awaited."""
    if not inquiry.facts.keys().isdisjoint(("is_undone", "is_overtaken", "is_failure_purged")):
        return None
    ctx = ReadContext(inquiry.txn)
    error = futile_retries.validate_retry(ctx, item.id, is_named=True)
    if error is None and isinstance(item, Task):
        error = delegation.validate_resumption(ctx, item, item.id)
    if error is None and isinstance(item, Task) and _has_already_started_workflow(inquiry.txn, item):
        inquiry.facts["retry_rejection"] = [stored_text.WORKFLOW_ALREADY_STARTED.code, str(UUID(bytes=item.id))]
        return clause("retry.already_started")
    message = None if error is None else stored_text.split_detail(error.detail)[0]
    if message is None:
        return None
    part = inquiry.visible_id(bytes.fromhex(message.fields["id"])) if "id" in message.fields else None
    inquiry.facts["retry_rejection"] = [message.code, part and str(UUID(bytes=part))]
    name = clause("name.task", id=part)
    match message.code:
        case stored_text.RETRY_AWAITS_OVERTAKEN.code:
            return clause("retry.awaits_overtaken", task=name)
        case stored_text.RETRY_OF_OVERTAKEN.code:
            return clause("retry.part_overtaken", task=name)
        case stored_text.RETRY_OF_WITHDRAWN.code:
            return clause("retry.part_withdrawn", task=name)
        case stored_text.RETRY_WOULD_REPEAT.code:
            return clause("retry.would_repeat")
    return clause("retry.failures_purged")


def _has_already_started_workflow(txn: ReadTxn, task: Task) -> bool:
    """Return whether the latest attempt failed with ``WORKFLOW_ALREADY_STARTED``, as a retry would again."""
    rows = (row for row, _size in history.read_rows_lazily(txn, task, is_reversed=True))
    match next((row[history.ROW_ERROR] for row in rows if row[history.ROW_KIND] != history.STALE), None):
        case ["tq.app.workflows.returned.WorkflowAlreadyStarted", *_]:
            return True
        case [_, [stored_text.WORKFLOW_ALREADY_STARTED.code, *_], _]:
            return True
    return False


def check_withdrawal(inquiry: Inquiry, item: Task | Group) -> Clause | None:
    if not withdrawals.is_withdrawn(inquiry.txn, item):
        return None
    inquiry.facts["is_withdrawn"] = True
    if (successor := withdrawals.find_successor(inquiry.txn, item)) is not None:
        return clause("superseded", id=successor)
    is_part = item.member is not None or records.find_creator(inquiry.txn, item) is not None
    return clause("withdrawn") if is_part else None


def check_cancelled_successor(inquiry: Inquiry, id: bytes) -> Clause | None:
    """Return a clause if a cancelled task or group was to replace a task that is still stopping."""
    predecessor = find_stopping_predecessor(inquiry.txn, id) if inquiry.facts["state"] == "cancelled" else None
    return None if predecessor is None else check_predecessor(inquiry, predecessor)


def check_predecessor(inquiry: Inquiry, id: bytes) -> Clause:
    if inquiry.may_see(id):
        inquiry.facts["predecessor"] = id
    name, predecessor = clause("name.task", id=inquiry.visible_id(id)), read_task(inquiry.txn, id)
    if predecessor is not None and predecessor.is_cleaning_up:
        return clause("predecessor.cleaning_up", task=name)
    if predecessor is not None and predecessor.is_cancelling:
        return clause("predecessor.stopping", task=name)
    return clause("predecessor", task=name)
