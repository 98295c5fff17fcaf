"""Bulk operations for clusters that still have nodes of release 0.1.0.

Those brokers can retry and purge by filter. The client emulates cancellation by filter, and dry runs, by listing tasks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tq import limits
from tq.client import decode
from tq.client.calls import RequestFactory
from tq.client.effects import Operation
from tq.client.ids import to_text
from tq.client.models import DryRun, Job, TaskInfo
from tq.client.operations.base import BaseOperations
from tq.errors import ProtocolError, WaitTimeout
from tq.model.enums import FINAL_STATE_NAMES, STATE_NAMES, State
from tq.protocol import messages as m

PAGE_SIZE: Final = limits.LIST_TASKS_MAX
WireFilter = dict[str, Any]
"""A task filter in the wire format."""


def apply_cutoff(wire_filter: WireFilter, action: str, as_of_ms: int) -> WireFilter:
    """Restrict a bulk operation's filter, so that it ignores tasks that only start to match after ``as_of_ms``.

    A cancellation is limited to the tasks that were submitted by then. A retry or purge is limited to those that had
    finished by then. An earlier cutoff in the filter is kept.
    """
    field = "created_before_ms" if action == "cancel" else "ended_before_ms"
    # The filter's "before" fields are exclusive, so adding 1 includes the tasks at exactly ``as_of_ms``.
    return {**wire_filter, field: min(as_of_ms + 1, wire_filter.get(field, as_of_ms + 1))}


def job_request(
    operation: bytes, action: str, wire_filter: WireFilter, limit: int | None, delay_ms: int
) -> RequestFactory:
    """Return the factory of the request for a bulk retry or purge.

    The first request with the ID ``operation`` starts the bulk operation, and later ones return its progress.
    """
    # These requests take either a list of task IDs or a filter. The list is None here.
    if action == "retry":
        return lambda rid: m.RetryTasks(rid, operation, None, wire_filter, limit, delay_ms)
    return lambda rid: m.PurgeTasks(rid, operation, None, wire_filter, limit)


def decode_job(reply: Any) -> Job:
    """Return the status in the reply to a ``job_request``."""
    if not isinstance(reply, m.BulkReply) or reply.job is None:
        raise ProtocolError("the broker's response is missing the status of the bulk operation")
    return Job.of(reply.job)


def cancel_matching(
    operations: BaseOperations,
    job_id: bytes,
    wire_filter: WireFilter,
    limit: int | None,
    grace_ms: int,
    progress: Callable[[Job], None] | None,
    deadline_ms: int | None,
) -> Operation[Job]:
    """Cancel the matching tasks page by page from the client, and return the final status of this bulk operation.

    ``operations`` sends the client's requests. The newest tasks come first, so that tasks submitted meanwhile cannot
    keep the loop running forever. The filter state "live" selects unfinished tasks.

    In the status, ``done`` counts the tasks that were cancelled or asked to stop, and ``finished`` is true once the
    whole operation has ended.
    """
    job = Job(to_text(job_id), "cancel", done=0, matched=0, finished=False)
    cursor: bytes | None = None
    while not job.finished:
        tasks, cursor = yield from _fetch_page(operations, {"state": "live", **wire_filter}, cursor)
        unfinished_ids = [info.id for info in tasks if info.state not in FINAL_STATE_NAMES]
        if limit is not None:
            unfinished_ids = unfinished_ids[: limit - job.done]
        states = yield from _cancel_batch(
            operations, [bytes.fromhex(id.replace("-", "")) for id in unfinished_ids], grace_ms
        )
        stopping, cancelled = states.count(State.RUNNING), states.count(State.CANCELLED)
        cancelled_count = job.done + stopping + cancelled
        job = Job(
            job.operation,
            "cancel",
            done=cancelled_count,
            matched=job.matched + len(unfinished_ids),
            finished=cursor is None or cancelled_count == limit,
            asked=job.asked + stopping,  # The running tasks that were asked to stop.
        )
        if progress is not None:
            progress(job)
        if not job.finished and deadline_ms is not None and operations.clock.monotonic_ms() >= deadline_ms:
            raise WaitTimeout(
                f"the bulk cancellation timed out after cancelling {job.done} tasks. Repeat it to cancel the rest.",
                detail={"done": job.done},
            )
    return job


def count_matching(
    operations: BaseOperations, action: str, wire_filter: WireFilter, limit: int | None
) -> Operation[DryRun]:
    """Count the tasks that a bulk cancellation, retry or purge (``action``) would change, without changing them.

    Old nodes cannot do such a dry run, so the client lists the matching tasks instead. It stops after ``DRY_RUN_MS``,
    and the result then shows that the count is incomplete.
    """
    deadline_ms = operations.clock.monotonic_ms() + limits.DRY_RUN_MS
    # A cancellation affects unfinished tasks. A retry or purge affects finished ones.
    states = {name for name in STATE_NAMES if (name in FINAL_STATE_NAMES) is (action != "cancel")}
    if action == "retry":
        states.discard("completed")
    count, sample, cursor = 0, list[TaskInfo](), None
    while True:
        tasks, cursor = yield from _fetch_page(operations, wire_filter, cursor)
        affected = [info for info in tasks if info.state in states]
        count += len(affected)
        sample += affected[: limits.DRY_RUN_SAMPLE_TASKS - len(sample)]
        if limit is not None and count >= limit:
            # The third field tells whether the count is incomplete. Reaching ``limit`` makes it complete.
            return DryRun(action, limit, False, tuple(sample[:limit]))
        if cursor is None or operations.clock.monotonic_ms() >= deadline_ms:
            return DryRun(action, count, cursor is not None, tuple(sample))


def _fetch_page(
    operations: BaseOperations, wire_filter: WireFilter, cursor: bytes | None
) -> Operation[tuple[list[TaskInfo], bytes | None]]:
    """Return one page of matching tasks and the cursor of the next page."""
    # The timeout None selects the client's default.
    reply = yield from operations.request(
        lambda rid: m.ListTasks(rid, wire_filter, PAGE_SIZE, cursor, operations.read_index()), m.ListReply, None
    )
    return [decode.task_info(row, reply.index) for row in reply.tasks], reply.cursor


def _cancel_batch(operations: BaseOperations, ids: list[bytes], grace_ms: int) -> Operation[list[Any]]:
    """Cancel tasks, and return the resulting state of each."""
    if not ids:
        return []
    reply = yield from operations.request(lambda rid: m.CancelTask(rid, ids, grace_ms), m.CancelReply, None)
    return [state for state, _error in reply.items]
