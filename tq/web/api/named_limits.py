"""API operations for named limits: their values, usage and pauses."""

from typing import Annotated, Final

import attrs

from tq import limits
from tq.auth.permissions import Permission
from tq.client.operations.named_limits import LimitInfo
from tq.model.rates import SYNTAX_HINT
from tq.web.api.operations import endpoint
from tq.web.api.schemas import Integer, Nullable, Number, RateString, SingleLine
from tq.web.api.tasks import NAME
from tq.web.request_context import RequestContext

# A queue's rate counts tasks, but these values count units such as tokens, so they need more digits.
_UNITS_PER_PERIOD: Final = "[1-9][0-9]{0,8}/([1-9][0-9]{0,8})?(ms|s|min|m|h|d)"
_RATE: Final = RateString(3, 40, f"{_UNITS_PER_PERIOD}( burst [1-9][0-9]{{0,8}})?", SYNTAX_HINT)
_QUOTA: Final = RateString(3, 40, _UNITS_PER_PERIOD, "a quota such as 1000/d or 50/h")

LimitName = Annotated[str, NAME]
Key = Annotated[str | None, Nullable(SingleLine())]
QueryKey = Annotated[str | None, SingleLine()]


@attrs.frozen
class Limits:
    items: list[LimitInfo]


@attrs.frozen
class ChangedLimit:
    """The limit after a change. ``limit`` is null if the limit no longer exists."""

    limit: LimitInfo | None


@endpoint("GET", "/limits", Permission.READ | Permission.OPERATE, "tq limits")
async def list_limits(context: RequestContext) -> Limits:
    """List the named limits, without their keys."""
    return Limits(await context.client.limits())


@endpoint("GET", "/limits/{name}", Permission.READ | Permission.OPERATE, "tq limits show {name}")
async def get_limit(context: RequestContext, name: LimitName, key: QueryKey = None) -> LimitInfo:
    """Return a named limit with its 20 most blocked keys, or with only ``key``."""
    (limit,) = await context.client.limits(name, key=key)
    return limit


@endpoint("PUT", "/limits/{name}", Permission.OPERATE, "tq limits set {name}")
async def set_limit(
    context: RequestContext,
    name: LimitName,
    key: Key = None,
    rate: Annotated[str | None, _RATE] = None,
    concurrency: Annotated[int | None, Integer(1, limits.CONCURRENCY_MAX)] = None,
    quota: Annotated[str | None, _QUOTA] = None,
) -> ChangedLimit:
    """Override the value that the workers' code declares for a limit or for one ``key``, or create a limit.

    Set exactly one of ``rate``, ``concurrency`` and ``quota``.
    """
    return ChangedLimit(await context.client.set_limit(name, key=key, rate=rate, concurrency=concurrency, quota=quota))


@endpoint("DELETE", "/limits/{name}", Permission.OPERATE, "tq limits unset {name}")
async def unset_limit(context: RequestContext, name: LimitName, key: QueryKey = None) -> ChangedLimit:
    """Remove the override of a limit or of one ``key``.

    Without a key, this also deletes the limit if no deployed app declares it.
    """
    return ChangedLimit(await context.client.unset_limit(name, key=key))


@endpoint("POST", "/limits/{name}/pause", Permission.OPERATE, "tq limits pause {name} --for {seconds}")
async def pause_limit(
    context: RequestContext,
    name: LimitName,
    seconds: Annotated[float, Number(0.001, limits.LIMIT_PAUSE_MS_MAX // 1000)],
    key: Key = None,
) -> ChangedLimit:
    """Stop the tasks and steps that need a limit, or one ``key``, from starting.

    A longer pause that is in effect stays.
    """
    return ChangedLimit(await context.client.pause_limit(name, seconds, key=key))


@endpoint("POST", "/limits/{name}/resume", Permission.OPERATE, "tq limits resume {name}")
async def resume_limit(context: RequestContext, name: LimitName, key: Key = None) -> ChangedLimit:
    """End the pause of a limit or of one ``key``, and clear the units that count toward its rate or quota."""
    return ChangedLimit(await context.client.resume_limit(name, key=key))
