"""Queues: what stands in them, and what is decided for them."""

from __future__ import annotations

from typing import Annotated, Any, Final

import attrs

from tq import limits
from tq.client.models import QueueInfo, QueueSettings
from tq.errors import NotFound
from tq.web.api.schemas import Array, Integer, Name, Nullable, Number, ParameterGroup, Validator
from tq.web.api.tasks import NAME, RATE, RETRY
from tq.web.request_context import RequestContext

QueueName = Annotated[str, NAME]
Reason = Annotated[str | None, Name(limits.QUEUE_REASON_CHARS_MAX)]


@attrs.frozen
class Queues:
    items: list[QueueInfo]


async def list_queues(context: RequestContext) -> Queues:
    """List all queues that have tasks or settings."""
    return Queues(await context.client.queues())


async def get_queue(context: RequestContext, name: QueueName) -> QueueInfo:
    """Return a queue's task counts and settings."""
    found = await find_queue(context, name)
    if found is None:
        raise NotFound(f"queue {name!r} was not found: it has no tasks and no settings")
    return found


async def find_queue(context: RequestContext, name: str) -> QueueInfo | None:
    return next((queue for queue in await context.client.queues() if queue.name == name), None)


async def pause_queue(context: RequestContext, name: QueueName, reason: Reason = None) -> QueueSettings:
    """Pause a queue, so that workers receive none of its tasks.

    Running tasks continue, and the queue still accepts submissions.
    """
    return await context.client.pause(name, reason)


async def resume_queue(context: RequestContext, name: QueueName) -> QueueSettings:
    """Resume a paused queue, so that workers receive its tasks again."""
    return await context.client.resume(name)


SETTINGS: Final[dict[str, Validator]] = {
    "concurrency": Nullable(Integer(1, limits.CONCURRENCY_MAX)),
    "rate": Nullable(RATE),
    "key_concurrency": Nullable(Integer(1, limits.CONCURRENCY_MAX)),
    "key_rate": Nullable(RATE),
    "wait_max": Nullable(Number(0.001)),
    "max_length": Nullable(Integer(0, limits.QUEUE_LENGTH_MAX)),
    "timeout": Nullable(Number(0.001)),
    "expires_in": Nullable(Number(0.001)),
    "result_ttl": Nullable(Number()),
    "retry": Nullable(RETRY),
    "finished_keep": Nullable(Number()),
    "dead_keep": Nullable(Number()),
}


async def set_queue(
    context: RequestContext, name: QueueName, settings: Annotated[dict[str, Any], ParameterGroup(SETTINGS)]
) -> QueueSettings:
    """Change a queue's settings.

    Omitted settings are unchanged. Null resets a setting to its default.
    """
    return await context.client.set_queue(name, **settings)


@attrs.frozen
class Scale:
    """How much work there is, for autoscalers. backlog: ready and running; of a paused queue only what runs."""

    backlog: int
    ready: int
    running: int
    oldest_s: float


async def get_scale(
    context: RequestContext, queue: Annotated[list[str], Array(NAME, 1, limits.SESSION_QUEUES_MAX)]
) -> Scale:
    """Return the backlog of the given queues, for autoscaling.

    You can repeat ``queue``.
    """
    found = [one for one in await context.client.queues() if one.name in queue]
    served = [one for one in found if one.settings.paused is None]
    ready, running = sum(one.pending_total for one in served), sum(one.running for one in found)
    return Scale(ready + running, ready, running, max((one.oldest_ready_age for one in served), default=0.0))
