"""API operations that start, inspect and stop bulk operations, which cancel, retry or purge many tasks."""

from collections.abc import Callable
from typing import Annotated, Any, Final

import anyio
import attrs

from tq import limits
from tq.auth.permissions import Permission
from tq.client.models import DryRun, Job
from tq.web.api.operations import endpoint
from tq.web.api.schemas import Boolean, Integer
from tq.web.api.tasks import TIMESTAMP, Grace, Id, RequiredFilter, Seconds
from tq.web.request_context import RequestContext

INITIAL_WAIT_S: Final = 1.0
"""How long a request waits for the bulk operation that it has started."""
Limit = Annotated[int | None, Integer(1)]
AsOf = Annotated[float | None, TIMESTAMP]
DryRunFlag = Annotated[bool, Boolean()]


def _get_job_status(result: object) -> int:
    """Return 201 if the request created a bulk operation, and 200 for a dry run."""
    return 201 if isinstance(result, Job) else 200


@endpoint("POST", "/tasks/cancel", Permission.OPERATE, "tq cancel", get_status=_get_job_status, statuses=(200, 201))
async def cancel_tasks(
    context: RequestContext,
    filter: RequiredFilter,
    limit: Limit = None,
    as_of: AsOf = None,
    grace: Grace = limits.CANCEL_GRACE_MS_DEFAULT / 1000,
    dry_run: DryRunFlag = False,
) -> Job | DryRun:
    """Cancel all unfinished tasks that match a filter, newest first.

    Like ``retry`` and ``purge``, this request starts a bulk operation and returns its progress within a second. Use
    ``/jobs/{id}`` to follow the operation after that. ``dry_run`` only counts the matching tasks. To exclude tasks that
    arrive after a dry run, pass the ``as_of`` value from its response.
    """
    if dry_run:
        return await context.client.dry_run("cancel", limit=limit, **filter)
    return await _start_job(context.client.cancel_where, limit=limit, as_of=as_of, grace=grace, **filter)


@endpoint("POST", "/tasks/retry", Permission.OPERATE, "tq retry", get_status=_get_job_status, statuses=(200, 201))
async def retry_tasks(
    context: RequestContext,
    filter: RequiredFilter,
    limit: Limit = None,
    as_of: AsOf = None,
    delay: Seconds = 0,
    dry_run: DryRunFlag = False,
) -> Job | DryRun:
    """Start a bulk operation that retries all dead, cancelled, expired and skipped tasks that match a filter.

    With the state ``scheduled``, it makes the tasks due that are waiting for their next attempt.
    """
    if dry_run:
        return await context.client.dry_run("retry", limit=limit, **filter)
    return await _start_job(context.client.retry_where, limit=limit, as_of=as_of, delay=delay, **filter)


@endpoint("POST", "/tasks/purge", Permission.OPERATE, "tq purge", get_status=_get_job_status, statuses=(200, 201))
async def purge_tasks(
    context: RequestContext,
    filter: RequiredFilter,
    limit: Limit = None,
    as_of: AsOf = None,
    dry_run: DryRunFlag = False,
) -> Job | DryRun:
    """Start a bulk operation that deletes all finished tasks that match a filter."""
    if dry_run:
        return await context.client.dry_run("purge", limit=limit, **filter)
    return await _start_job(context.client.purge_where, limit=limit, as_of=as_of, **filter)


@attrs.frozen
class Jobs:
    """The running bulk operations, followed by the finished ones, newest first."""

    items: list[Job]


@endpoint("GET", "/jobs", Permission.READ | Permission.OPERATE, "tq jobs")
async def list_jobs(context: RequestContext, limit: Annotated[int, Integer(1, limits.LIST_TASKS_MAX)] = 100) -> Jobs:
    """List the running bulk operations, followed by the most recently finished ones."""
    return Jobs(await context.client.jobs(limit=limit))


@endpoint("GET", "/jobs/{id}", Permission.READ | Permission.OPERATE, "tq jobs show {id}")
async def get_job(context: RequestContext, id: Id) -> Job:
    """Return a bulk operation's progress, or the reason why it ended.

    ``id`` is the ``operation`` value from the response that started the operation.
    """
    return await context.client.get_job(id)


@endpoint("POST", "/jobs/{id}/stop", Permission.OPERATE, "tq jobs stop {id}")
async def stop_job(context: RequestContext, id: Id) -> Job:
    """Stop a bulk operation without undoing the changes that it has already made."""
    return await context.client.stop_job(id)


async def _start_job(start: Callable[..., Any], **options: Any) -> Job:
    """Start a bulk operation with the client method ``start``, and return its latest status.

    This waits until the operation finishes, but at most ``INITIAL_WAIT_S`` after the broker has accepted it.
    """
    updates: list[Job] = []
    with anyio.CancelScope() as scope:

        def on_progress(job: Job) -> None:
            """Record a status. The first one confirms that the operation has started, and sets the deadline."""
            if not updates:
                scope.deadline = anyio.current_time() + INITIAL_WAIT_S
            updates.append(job)

        await start(progress=on_progress, **options)
    return updates[-1]
