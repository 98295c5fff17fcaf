"""API operations for schedules, which submit tasks periodically."""

from contextlib import suppress
from typing import Annotated, Any, Final

import attrs

from tq.auth.permissions import Permission
from tq.client.operations.schedules import CronInfo, CronSpec
from tq.client.specs import TaskSpec
from tq.errors import InvalidRequest, NotFound
from tq.model.admin_options import SCHEDULE
from tq.web.api.operations import endpoint, get_created_status
from tq.web.api.schemas import Name, SingleLine, build_validators
from tq.web.api.tasks import TASK, State
from tq.web.request_context import RequestContext

CronName = Annotated[str, Name()]
MANAGE: Final = Permission.OPERATE | Permission.SCHEDULE
PAGE_SIZE: Final = 100
_KINDS: Final = build_validators(SCHEDULE)
SCHEDULE_OPTIONS: Final = {field.name: _KINDS[field.name] for field in attrs.fields(CronSpec) if field.name in _KINDS}


@attrs.frozen
class Crons:
    items: list[CronInfo]


@endpoint("GET", "/crons", Permission.READ | MANAGE)
async def list_crons(context: RequestContext) -> Crons:
    """List all schedules by name, with their next and last runs."""
    return Crons(await context.client.crons())


async def load_page(context: RequestContext, name: str, after: str) -> dict[str, Any]:
    """Return the template variables for one page of the web UI's list of schedules, which is sorted by name.

    With ``name``, the page starts with that schedule. With ``after``, it starts with the schedule that follows that
    name. One extra schedule is fetched to find out whether there is a next page.
    """
    crons = await context.client.crons(limit=PAGE_SIZE + 1, after=after or name)
    if name:
        with suppress(NotFound, InvalidRequest):
            crons.insert(0, await context.client.get_cron(name))
    return {
        "crons": crons[:PAGE_SIZE],
        "next": crons[PAGE_SIZE - 1].name if len(crons) > PAGE_SIZE else "",
        "name": name,
        "after": after,
    }


@endpoint("GET", "/crons/{name}", Permission.READ | MANAGE)
async def get_cron(context: RequestContext, name: CronName) -> CronInfo:
    """Return a schedule."""
    return await context.client.get_cron(name)


@endpoint("PUT", "/crons/{name}", MANAGE)
async def set_cron(
    context: RequestContext,
    name: CronName,
    expression: Annotated[str, SingleLine()],
    task: Annotated[TaskSpec, TASK],
    tz: Annotated[str, SingleLine()] = "UTC",
    **when: Annotated[Any, SCHEDULE_OPTIONS],
) -> CronInfo:
    """Create or update a schedule that submits ``task`` periodically.

    Examples of schedule expressions are ``0 3 * * *`` and ``@every 90s``.
    """
    return await context.client.set_cron_spec(CronSpec(name, expression, task, tz, **when))


@endpoint("DELETE", "/crons/{name}", MANAGE, "tq cron remove {name}")
async def remove_cron(context: RequestContext, name: CronName) -> None:
    """Delete a schedule. Tasks that it has already submitted are not affected."""
    await context.client.remove_cron(name)


@endpoint("POST", "/crons/{name}/run", MANAGE, get_status=get_created_status, statuses=(200, 201))
async def run_cron(context: RequestContext, name: CronName) -> State:
    """Submit a schedule's task now, even if an earlier run has not finished."""
    return State(await context.client.run_cron(name), "pending")


@endpoint("POST", "/crons/{name}/pause", MANAGE)
async def pause_cron(
    context: RequestContext, name: CronName, reason: Annotated[str | None, Name(500)] = None
) -> CronInfo:
    """Pause a schedule. Runs missed while it is paused are skipped."""
    return await context.client.pause_cron(name, reason)


@endpoint("POST", "/crons/{name}/resume", MANAGE)
async def resume_cron(context: RequestContext, name: CronName) -> CronInfo:
    """Resume a paused schedule."""
    return await context.client.resume_cron(name)
