"""API operations for queues: their task counts, settings and backlog."""

from typing import Annotated, Any, Final

import attrs

from tq import limits
from tq.auth.permissions import Permission
from tq.client.models import QueueInfo, QueueSettings
from tq.errors import NotFound
from tq.web.api.operations import endpoint
from tq.web.api.schemas import Array, Integer, Name, Nullable, Number, ParameterGroup, Validator
from tq.web.api.tasks import NAME, RATE, RETRY
from tq.web.request_context import RequestContext

QueueName = Annotated[str, NAME]
Reason = Annotated[str | None, Name(limits.QUEUE_REASON_CHARS_MAX)]


@attrs.frozen
class Queues:
    items: list[QueueInfo]


@endpoint("GET", "/queues", Permission.READ | Permission.WORK | Permission.OPERATE, "tq queues")
async def list_queues(context: RequestContext) -> Queues:
    """List all queues that have tasks or settings."""
    return Queues(await context.client.queues())


@endpoint("GET", "/queues/{name}", Permission.READ | Permission.WORK | Permission.OPERATE, "tq queues")
async def get_queue(context: RequestContext, name: QueueName) -> QueueInfo:
    """Return a queue's task counts and settings."""
    queue = await find_queue(context, name)
    if queue is None:
        raise NotFound(f"queue {name!r} was not found: it has no tasks and no settings")
    return queue


async def find_queue(context: RequestContext, name: str) -> QueueInfo | None:
    return next(iter(await context.client.queues(name=name)), None)


@endpoint("POST", "/queues/{name}/pause", Permission.OPERATE, "tq queues pause {name}")
async def pause_queue(context: RequestContext, name: QueueName, reason: Reason = None) -> QueueSettings:
    """Pause a queue, so that workers receive none of its tasks.

    Running tasks continue, and the queue still accepts submissions.
    """
    return await context.client.pause(name, reason)


@endpoint("POST", "/queues/{name}/resume", Permission.OPERATE, "tq queues resume {name}")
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


@endpoint("PUT", "/queues/{name}", Permission.OPERATE, "tq queues set {name}")
async def set_queue(
    context: RequestContext, name: QueueName, settings: Annotated[dict[str, Any], ParameterGroup(SETTINGS)]
) -> QueueSettings:
    """Change a queue's settings.

    Omitted settings are unchanged. Null resets a setting to its default.
    """
    return await context.client.set_queue(name, **settings)


@attrs.frozen
class Scale:
    """The amount of work, for autoscalers.

    ``backlog`` is the sum of ready and running tasks. Pending tasks that a limit or a pause keeps from starting are
    ``blocked`` instead of ``ready``, because more workers would not help them. The ready or running items of a batch
    count as one.
    """

    backlog: int
    ready: int
    running: int
    oldest_s: float
    blocked: int


@endpoint("GET", "/scale", Permission.READ | Permission.WORK | Permission.OPERATE, "tq queue-depth")
async def get_scale(
    context: RequestContext, queue: Annotated[list[str], Array(NAME, 1, limits.SESSION_QUEUES_MAX)]
) -> Scale:
    """Return the backlog of the given queues, for autoscaling.

    You can repeat ``queue``. The tasks of fallback workers are not counted.
    """
    selected = [info for info in await context.client.queues() if info.name in queue]
    counts = [(info, info.pending_total - info.blocked) for info in selected]
    own = [(info, max(0, (info.ready_calls or count) - info.more.get("fallback_ready", 0))) for info, count in counts]
    ready = sum(count for _info, count in own)
    running = sum(
        max(0, (info.running_calls or info.running) - info.more.get("fallback_running", 0)) for info in selected
    )
    oldest_s = max((info.oldest_ready_age for info, count in own if count), default=0.0)
    return Scale(ready + running, ready, running, oldest_s, sum(info.pending_total - count for info, count in counts))
