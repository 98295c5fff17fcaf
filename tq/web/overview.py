"""One look at all of it: what the overview, the list of problems and the verdict are made of."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

import anyio
import attrs

from tq.client.models import FailureGroup, History, QueueInfo, WorkerInfo
from tq.errors import PermissionDenied, TqError, Unauthenticated
from tq.observability.diagnostics import list_problems
from tq.observability.node_diagnostics import Problem
from tq.web.request_context import RequestContext

T = TypeVar("T")
LEADER_TIMEOUT_S: Final = 1.5
"""So long the leader is waited for: what it alone knows can be missing."""


@attrs.frozen
class Overview:
    """workers, history, failures: None where nobody can tell now."""

    status: dict[str, Any]
    queues: Sequence[QueueInfo]
    workers: Sequence[WorkerInfo] | None
    history: History | None
    failures: Sequence[FailureGroup] | None = None
    problems: list[Problem] = attrs.field(init=False)

    @problems.default
    def _find_problems(self) -> list[Problem]:
        return list_problems(self.status, self.queues, self.workers, self.failures, self.history)


async def fetch_overview(context: RequestContext) -> Overview:
    """Raises TqError: no broker answers, or the key may not read."""
    client = context.client

    async def ask() -> Overview:
        found = await gather(
            client.cluster_status,
            client.queues,
            lambda: fetch_or_none(client.workers(timeout=LEADER_TIMEOUT_S)),
            lambda: fetch_or_none(client.history(timeout=LEADER_TIMEOUT_S)),
            lambda: fetch_or_none(client.failures(timeout=LEADER_TIMEOUT_S)),
        )
        return Overview(*found)

    return await context.cache.get_or_fetch("look", ask)


async def fetch_or_none(asked: Awaitable[T]) -> T | None:
    """None where it cannot be answered now."""
    try:
        return await asked
    except (PermissionDenied, Unauthenticated):
        raise
    except TqError:
        return None


async def gather(*asked: Callable[[], Awaitable[Any]]) -> list[Any]:
    """The answers, in order, asked at the same time. Raises the first TqError, as it is."""
    found: list[Any] = [None] * len(asked)
    errors: list[TqError] = []

    async def ask(at: int, one: Callable[[], Awaitable[Any]]) -> None:
        try:
            found[at] = await one()
        except TqError as error:
            errors.append(error)
            tasks.cancel_scope.cancel()

    async with anyio.create_task_group() as tasks:
        for at, one in enumerate(asked):
            tasks.start_soon(ask, at, one)
    if errors:
        raise errors[0]
    return found
