"""API operations for workers in languages that have no tq client: sessions, claims, outcomes and heartbeats.

The web server keeps no session state, so each request may reach a different ``tq web`` process. A worker must send a
heartbeat, a claim or an outcome before its session expires. It numbers its claims, and a claim that is repeated with
the same ``seq`` returns the same tasks.
"""

from typing import Annotated, Any, Final, Literal

import anyio
import attrs

from tq import limits
from tq.auth.permissions import Permission
from tq.client.models import Beat, Grant
from tq.client.operations.session import cancelled, completed, failed, released, snoozed
from tq.client.specs import CONTENT_TYPE_DEFAULT
from tq.errors import StaleFence, TqError
from tq.model.task_spec import JSON
from tq.protocol.outcomes import OutcomeItem
from tq.system import RealRandom
from tq.web.api.operations import endpoint, get_created_status
from tq.web.api.schemas import AnyJson, Array, Base64, Boolean, Choice, Integer, Nullable, Number, Record, String
from tq.web.api.tasks import NAME, UUID, encode_json
from tq.web.request_context import RequestContext

FENCE: Final = String(1, 19, "[0-9]+", "the fencing token from the claim response")
Id = Annotated[str, UUID]
NOTE: Final = String(0, limits.PROGRESS_NOTE_CHARS_MAX)


@attrs.frozen
class Session:
    """A worker session. Its tasks are reassigned after ``lease`` seconds without renewal. Send a heartbeat every
    ``heartbeat`` seconds.
    """

    id: str
    name: str
    lease: float
    heartbeat: float


@endpoint("POST", "/sessions", Permission.WORK, get_status=get_created_status, statuses=(201,))
async def open_session(
    context: RequestContext,
    types: Annotated[list[str], Array(NAME, 1, limits.SESSION_TYPES_MAX)],
    queues: Annotated[list[str] | None, Array(NAME, 1, limits.SESSION_QUEUES_MAX)] = None,
    name: Annotated[str | None, NAME] = None,
) -> Session:
    """Open a worker session for the given task types and queues.

    ``name`` defaults to the caller's IP address with a random suffix.
    """
    name = name or f"{context.address or 'worker'}-{RealRandom().bytes(4).hex()}"
    session = await context.client.register_worker(types, queues or ("default",), name=name)
    return Session(session.id, session.name, session.lease, session.heartbeat_every)


@endpoint("DELETE", "/sessions/{id}", Permission.WORK)
async def close_session(context: RequestContext, id: Id) -> None:
    """Close a worker session.

    Its tasks return to their queues immediately, and the attempts are not counted.
    """
    await context.client.session(id).close()


@attrs.frozen
class Granted:
    """A task to run. Send ``fence`` (the fencing token) with the outcome, and renew the lease within ``lease`` seconds.
    ``deadline`` is a Unix timestamp.
    """

    id: str
    type: str
    queue: str
    priority: int
    payload: bytes | None
    content_type: str
    headers: dict[str, str]
    tags: tuple[str, ...]
    attempt: int
    crashes: int
    fence: int
    lease: float
    timeout: float | None
    deadline: float | None
    checkpoint: bytes | None


@attrs.frozen
class Grants:
    items: list[Granted]


@endpoint("POST", "/sessions/{id}/claims", Permission.WORK)
async def claim_tasks(
    context: RequestContext,
    id: Id,
    seq: Annotated[int, Integer(1)],
    max: Annotated[int, Integer(1, limits.CLAIM_TASKS_MAX)] = 1,
    wait: Annotated[float, Number(0, limits.CLAIM_WAIT_MS_MAX / 1000)] = 0,
    queues: Annotated[list[str] | None, Array(NAME, 0, limits.SESSION_QUEUES_MAX)] = None,
) -> Grants:
    """Claim up to ``max`` tasks, waiting for the first one to become available.

    Set ``seq`` to 1 for the session's first claim, and increment it after each response. If the caller disconnects
    before the response, any claimed tasks return to their queues.
    """
    session = (await context.get_long_poll_client()).session(id)
    grants: list[Grant] = []
    claim_error: TqError | None = None
    async with anyio.create_task_group() as tasks:

        async def cancel_on_disconnect() -> None:
            await context.wait_for_disconnect()
            tasks.cancel_scope.cancel()  # Cancelling the claim makes the broker release any tasks that it has leased.

        tasks.start_soon(cancel_on_disconnect)
        try:
            grants = await session.claim(max, wait, queues=queues or (), seq=seq)
        except TqError as error:
            claim_error = error  # Raise it outside the task group, which would wrap it.
        tasks.cancel_scope.cancel()
    if claim_error is not None:
        raise claim_error
    return Grants([_convert_grant(grant) for grant in grants])


def _convert_grant(grant: Grant) -> Granted:
    """Convert a task that was leased to a worker into the flat record that the API returns."""
    return Granted(
        grant.id,
        grant.type,
        grant.queue,
        grant.priority,
        grant.payload,
        grant.content_type,
        grant.headers,
        grant.tags,
        grant.attempt,
        grant.crashes,
        grant.fence,
        grant.lease,
        grant.timeout,
        grant.deadline,
        grant.checkpoint,
    )


# ---- outcomes ----------------------------------------------------------------------------------------


def _build_outcome(
    id: str,
    fence: str,
    outcome: str,
    result: Any = None,
    result_base64: bytes | None = None,
    content_type: str | None = None,
    error: str = "",
    permanent: bool = False,
    retry_after: float | None = None,
    delay: float = 0,
) -> OutcomeItem:
    """Convert the outcome that a worker has reported. ``outcome`` determines which other arguments apply.

    ``id`` and the fencing token ``fence`` identify the lease.
    """
    lease = (id, int(fence))
    match outcome:
        case "completed":
            if result_base64 is not None:
                return completed(lease, result_base64, content_type or CONTENT_TYPE_DEFAULT)
            return completed(lease, encode_json(result), content_type or JSON)
        case "failed":
            return failed(lease, error, permanent, retry_after)
        case "released":
            return released(lease)
        case "snoozed":
            return snoozed(lease, delay)
    return cancelled(lease)


OUTCOME: Final = Record(
    _build_outcome,
    (("result", "result_base64"),),
    id=UUID,
    fence=FENCE,
    outcome=Choice("completed", "failed", "released", "snoozed", "cancelled"),
    result=AnyJson(),
    result_base64=Base64(),
    content_type=String(1, limits.CONTENT_TYPE_CHARS_MAX, "[ -~]+", "a media type"),
    error=String(0, limits.ERROR_TEXT_BYTES_MAX),
    permanent=Boolean(),
    retry_after=Nullable(Number()),
    delay=Number(),
)


@attrs.frozen
class Reported:
    """The status of each outcome, in order. ``already`` means that the same outcome was reported before. ``stale``
    means that the task was reassigned and the outcome was discarded.
    """

    items: list[Literal["applied", "already", "stale"]]


@endpoint("POST", "/sessions/{id}/results", Permission.WORK)
async def report_results(
    context: RequestContext, id: Id, results: Annotated[list[OutcomeItem], Array(OUTCOME, 1, limits.BATCH_TASKS_MAX)]
) -> Reported:
    """Report the outcomes of tasks."""
    statuses = await context.client.session(id).report_many(results)
    return Reported(["stale" if isinstance(status, StaleFence) else status for status in statuses])


# ---- running tasks -----------------------------------------------------------------------------------


def _build_lease(id: str, fence: str) -> tuple[str, int]:
    return id, int(fence)


LEASE: Final = Record(_build_lease, id=UUID, fence=FENCE)


@endpoint("POST", "/sessions/{id}/heartbeats", Permission.WORK)
async def send_heartbeat(
    context: RequestContext,
    id: Id,
    tasks: Annotated[list[tuple[str, int]] | None, Array(LEASE, 0, limits.SESSION_TASKS_MAX)] = None,
) -> Beat:
    """Renew the leases of ``tasks``.

    The response lists the tasks to cancel and the tasks whose leases were lost. If ``drain`` is true, finish the
    running tasks and close the session.
    """
    return await context.client.session(id).heartbeat(tasks or [])


@endpoint("POST", "/sessions/{id}/progress", Permission.WORK)
async def report_progress(
    context: RequestContext,
    id: Id,
    task: Id,
    fence: Annotated[str, FENCE],
    done: Annotated[float, Number(0, limits.PROGRESS_NUMBER_MAX)],
    total: Annotated[float | None, Nullable(Number(0, limits.PROGRESS_NUMBER_MAX))] = None,
    note: Annotated[str | None, Nullable(NOTE)] = None,
) -> None:
    """Report a running task's progress."""
    await context.client.session(id).progress((task, int(fence)), done, total, note)


@endpoint("POST", "/sessions/{id}/checkpoints", Permission.WORK)
async def keep_checkpoint(
    context: RequestContext,
    id: Id,
    task: Id,
    fence: Annotated[str, FENCE],
    data_base64: Annotated[bytes | None, Nullable(Base64())],
) -> None:
    """Save a checkpoint for the task's next attempt. Null deletes the checkpoint."""
    await context.client.session(id).checkpoint((task, int(fence)), data_base64)
