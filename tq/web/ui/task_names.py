"""Looks up the tasks that explanations mention by ID, so that a page can show their names."""

from collections.abc import Iterable
from functools import partial
from typing import Final
from uuid import UUID

from tq.client.async_client import AsyncClient
from tq.client.models import Explanation
from tq.model.enums import NO_PARTS
from tq.util.quantities import pluralize
from tq.web.overview import fetch_or_none, gather
from tq.web.ui.render import MENTIONED_ID

NAMES_MAX: Final = 24


async def load_names(
    client: AsyncClient, explanations: Iterable[Explanation], other_ids: Iterable[str] = ()
) -> dict[str, str]:
    """Return the names by ID. A task that no longer exists is omitted."""
    mentioned = [str(UUID(id)) for item in explanations for _kind, id in MENTIONED_ID.findall(item.why)]
    names: dict[str, str] = {}

    async def load(id: str) -> None:
        if task := await fetch_or_none(client.get(id, parts=NO_PARTS)):
            names[id] = f"a group of {pluralize(task.members['total'], 'member')}" if task.members else task.type

    await gather(*[partial(load, id) for id in list(dict.fromkeys([*mentioned, *other_ids]))[:NAMES_MAX]])
    return names
