"""The details with which a confirmation page lets the user check a selection of tasks."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

import attrs

from tq.client.async_client import AsyncClient
from tq.client.filters import Filters
from tq.client.models import DryRun, TaskInfo
from tq.errors import InvalidState
from tq.model.enums import STATE_GROUPS
from tq.web.overview import fetch_or_none, gather

_AFFECTED_GROUPS: Final = {"cancel": "live", "retry": "failed", "purge": "ended"}


async def count_by_state(client: AsyncClient, preview: DryRun, filters: Filters) -> dict[str, DryRun]:
    """Return a preview for each state in which the bulk operation would change tasks."""
    if len(states := {task.state for task in preview.first}) == 1 and preview.count == len(preview.first):
        return dict.fromkeys(states, preview)

    async def count(state: str) -> DryRun | None:
        """Return None for a state to which the operation does not apply."""
        with suppress(InvalidState):
            return await client.dry_run(cast("Any", preview.verb), **(filters | Filters(state=state)))
        return None

    names = _expand(filters.get("state") or [_AFFECTED_GROUPS[preview.verb]])
    parts = await gather(*[partial(count, name) for name in names])
    counts: dict[str, DryRun] = {name: part for name, part in zip(names, parts, strict=True) if part is not None}
    if "cancelled" in counts and not preview.at_least:  # A retry spares some unless the filter names this state.
        rest = preview.count - sum(part.count for name, part in counts.items() if name != "cancelled")
        counts["cancelled"] = attrs.evolve(preview, count=min(counts["cancelled"].count, max(0, rest)))
    return {name: part for name, part in counts.items() if part.count}


async def add_details(client: AsyncClient, tasks: Sequence[TaskInfo]) -> list[TaskInfo]:
    """Add each task's arguments and last error, which its explanation has in a bounded size."""

    async def add(task: TaskInfo) -> TaskInfo:
        explanation = await fetch_or_none(client.explain(task.id))
        facts: Any = {} if explanation is None else explanation.facts
        return attrs.evolve(task, arguments=facts.get("arguments"), error=facts.get("error") or task.error)

    return await gather(*[partial(add, task) for task in tasks])


def _expand(names: Iterable[str]) -> list[str]:
    """Replace the groups of states, such as ``failed``, with their members."""
    groups = [sorted(state.name.lower() for state in STATE_GROUPS.get(name, ())) or [name] for name in names]
    return list(dict.fromkeys(state for group in groups for state in group))
