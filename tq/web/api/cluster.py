"""API operations for workers, cluster status, API keys and the audit log."""

from typing import Annotated, Any, Final

import attrs

from tq import limits
from tq.auth.permissions import NAMES, ROLE_CHOICES, Permission
from tq.client.models import FailureGroup, History, WorkerInfo
from tq.client.operations.api_keys import KEEP_DEFAULT, Change, KeyInfo
from tq.diagnosis.findings import Problem
from tq.model import admin_options
from tq.web.api.operations import endpoint, get_created_status
from tq.web.api.schemas import (
    Array,
    Boolean,
    Choice,
    Integer,
    Name,
    Number,
    OneOf,
    SingleLine,
    String,
    build_validators,
)
from tq.web.api.tasks import TIMESTAMP
from tq.web.overview import fetch_overview
from tq.web.request_context import RequestContext

Report = dict[str, Any]


@attrs.frozen
class Workers:
    items: list[WorkerInfo]


@endpoint("GET", "/workers", Permission.READ | Permission.OPERATE, "tq workers")
async def list_workers(context: RequestContext) -> Workers:
    """List the open worker sessions, with the tasks that they accept and are running."""
    return Workers(await context.client.workers())


@attrs.frozen
class Sessions:
    """The IDs of the worker sessions that were asked to drain."""

    items: list[str]


@endpoint("POST", "/workers/{name}/drain", Permission.OPERATE, "tq workers drain {name}")
async def drain_worker(context: RequestContext, name: Annotated[str, Name()]) -> Sessions:
    """Ask a worker, identified by its name or session ID, to finish its running tasks and exit."""
    return Sessions(await context.client.drain_worker(name))


@endpoint("GET", "/stats", Permission.READ, "tq stats")
async def get_stats(context: RequestContext) -> Report:
    """Return the counters and gauges of the node that serves the request."""
    return await context.client.stats()


@attrs.frozen
class Failures:
    items: list[FailureGroup]


@endpoint("GET", "/failures", Permission.READ, "tq failures")
async def list_failures(context: RequestContext) -> Failures:
    """List failures grouped by error and code location, starting with the group that has the most dead tasks.

    To retry or purge a group's tasks, use its ``queue``, ``type``, ``error`` and ``place`` as the filter.
    """
    return Failures(await context.client.failures())


@endpoint("GET", "/history", Permission.READ, "tq history")
async def get_history(
    context: RequestContext, day: Annotated[bool, Boolean()] = False, queue: Annotated[str | None, Name()] = None
) -> History:
    """Return task activity for the last hour or the last day.

    The data covers all queues by default. History for a single ``queue`` is available only for the busiest queues.
    """
    return await context.client.history(day=day, queue=queue)


@endpoint("GET", "/cluster", Permission.READ, "tq cluster-status")
async def get_cluster(context: RequestContext) -> Report:
    """Return the leader, each node's replication progress and the number of node failures the cluster tolerates."""
    return await context.client.cluster_status()


@attrs.frozen
class Problems:
    """The problems that need attention, most severe first."""

    items: list[Problem]


@endpoint("GET", "/problems", Permission.READ, "tq doctor")
async def list_problems(context: RequestContext) -> Problems:
    """List the problems that need attention, most severe first. The list is empty if none were found."""
    return Problems((await fetch_overview(context)).problems)


@attrs.frozen
class Leader:
    leader: str


@endpoint("POST", "/cluster/transfer", Permission.ADMIN, "tq cluster transfer {to}")
async def transfer_leadership(context: RequestContext, to: Annotated[str | None, Name()] = None) -> Leader:
    """Transfer leadership to the node ``to``, or by default to the most up-to-date follower."""
    return Leader(await context.client.transfer_leadership(to))


# ---- keys --------------------------------------------------------------------------------------------


@attrs.frozen
class Keys:
    items: list[KeyInfo]


KEY: Final = SingleLine(limits.KEY_CHARS_MAX)


@endpoint("GET", "/keys", Permission.ADMIN, "tq keys")
async def list_keys(context: RequestContext) -> Keys:
    """List all API keys, oldest first, including expired and revoked keys that are still retained."""
    return Keys(await context.client.list_keys())


@endpoint(
    "POST", "/keys", Permission.ADMIN, "tq keys create --name {name}", get_status=get_created_status, statuses=(201,)
)
async def create_key(
    context: RequestContext,
    name: Annotated[str, Name()],
    role: Annotated[
        str | list[str], OneOf(string=Choice(*ROLE_CHOICES), array=Array(Choice(*NAMES), 1, len(NAMES)))
    ] = "app",
    queues: Annotated[list[str] | None, Array(Name(), 0, limits.KEY_QUEUES_MAX)] = None,
    **more: Annotated[Any, build_validators(admin_options.KEY)],
) -> KeyInfo:
    """Create an API key. The response contains the secret, which cannot be retrieved later."""
    # The schema allows duplicates, because OpenAPI Generator writes invalid TypeScript for a set inside a union.
    role = role if isinstance(role, str) else list(dict.fromkeys(role))
    return await context.client.create_key(name, role, queues=queues or (), **more)


@endpoint("DELETE", "/keys/{key}", Permission.ADMIN, "tq keys revoke {key}")
async def revoke_key(context: RequestContext, key: Annotated[str, KEY]) -> KeyInfo:
    """Revoke an API key immediately, by its name or ID."""
    return await context.client.revoke_key(key)


@endpoint("POST", "/keys/{key}/rotate", Permission.ADMIN, "tq keys rotate {key}")
async def rotate_key(
    context: RequestContext, key: Annotated[str, KEY], keep: Annotated[float, Number()] = KEEP_DEFAULT
) -> KeyInfo:
    """Give an API key a new secret. The old secret stays valid for ``keep`` seconds."""
    return await context.client.rotate_key(key, keep=keep)


@attrs.frozen
class Audit:
    items: list[Change]


@endpoint("GET", "/audit", Permission.ADMIN, "tq audit")
async def list_audit(
    context: RequestContext,
    by: Annotated[str | None, KEY] = None,
    what: Annotated[
        str | None, String(1, limits.NAME_CHARS_MAX, "[a-z_.]+", "an action such as queue.set, or a prefix of one")
    ] = None,
    since: Annotated[float | None, TIMESTAMP] = None,
    limit: Annotated[int, Integer(1, limits.AUDIT_PAGE_MAX)] = 100,
) -> Audit:
    """List the audit log entries, newest first."""
    return Audit(await context.client.audit(by=by, what=what, since=since, limit=limit))
