"""Fetches the cluster-wide data from which the overview page and the problem list are built."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import anyio
import attrs

from tq.client.models import FailureGroup, History, QueueInfo, WorkerInfo
from tq.client.operations.named_limits import LimitInfo
from tq.diagnosis.findings import Problem
from tq.diagnosis.inspection import list_problems
from tq.errors import PermissionDenied, TqError, Unauthenticated
from tq.model.status import ClusterStatus
from tq.web.request_context import RequestContext

LEADER_TIMEOUT_S: Final = 1.5
"""How long to wait for data that only the leader has. Pages are rendered without that data after this time."""


@attrs.frozen
class Overview:
    """The state of the cluster. Data that is unavailable is None."""

    status: ClusterStatus
    queues: Sequence[QueueInfo]
    workers: Sequence[WorkerInfo] | None
    history: History | None
    failures: Sequence[FailureGroup] | None = None
    limits: Sequence[LimitInfo] | None = None
    problems: list[Problem] = attrs.field(init=False)

    @problems.default
    def _find_problems(self) -> list[Problem]:
        return list_problems(self.status, self.queues, self.workers, self.failures, self.history, self.limits)


async def fetch_overview(context: RequestContext) -> Overview:
    """Return the overview, from the cache if possible. Raises TqError if no broker responds or the key may not read."""
    client = context.client

    async def fetch() -> Overview:
        results = await gather(
            client.cluster_status,
            client.queues,
            lambda: fetch_or_none(client.workers(timeout=LEADER_TIMEOUT_S)),
            lambda: fetch_or_none(client.history(timeout=LEADER_TIMEOUT_S)),
            lambda: fetch_or_none(client.failures(timeout=LEADER_TIMEOUT_S)),
            lambda: fetch_or_none(client.limits(timeout=LEADER_TIMEOUT_S)),
        )
        return Overview(*results)

    return await context.cache.get_or_fetch("overview", fetch)


async def fetch_or_none[T](request: Awaitable[T]) -> T | None:
    """Return the request's result, or None if it fails. Authentication and permission errors are still raised."""
    try:
        return await request
    except PermissionDenied, Unauthenticated:
        raise
    except TqError:
        return None


async def gather(*requests: Callable[[], Awaitable[Any]]) -> list[Any]:
    """Run requests concurrently and return their results in order.

    The first TqError cancels the other requests, and is raised directly rather than in an exception group.
    """
    results: list[Any] = [None] * len(requests)
    errors: list[TqError] = []

    async def run(index: int, request: Callable[[], Awaitable[Any]]) -> None:
        try:
            results[index] = await request()
        except TqError as error:
            errors.append(error)
            tasks.cancel_scope.cancel()

    async with anyio.create_task_group() as tasks:
        for index, request in enumerate(requests):
            tasks.start_soon(run, index, request)
    if errors:
        raise errors[0]
    return results
