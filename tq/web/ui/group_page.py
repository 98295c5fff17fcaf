"""What the page of a group shows: how far it is, what holds it up, and its members: drawn
if they are few, else counted by type."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any, Final

import anyio

from tq.client.async_client import AsyncClient
from tq.client.models import TaskInfo
from tq.model.enums import END_NAMES, STATE_NAMES
from tq.web.api.tasks import cursor_text, known_cursor, place
from tq.web.overview import together, unless
from tq.web.request_context import RequestContext
from tq.web.svg import graph, timeline
from tq.web.ui.render import without_state

DRAWN_MAX: Final = 200
CULPRITS_MAX: Final = 5
"""Of those that it waits for, or that have failed."""
PART_RESULT: Final = 2
"""What has the last error."""
COUNTED_MAX: Final = 10_000
TYPES_MAX: Final = 50
COUNT_S: Final = 1.0


async def look(context: RequestContext, id: str, cursor: str | None, now: float, *, is_refresh: bool) -> dict[str, Any]:
    """Values of its template. is_refresh: types are not counted again, members only become more.
    Raises NotFound, InvalidRequest: a task."""
    client = context.client
    with known_cursor(cursor):
        group, explained, page = await together(
            lambda: client.group(id),
            lambda: client.explain(id),
            lambda: client.group_members(id, parts=0, limit=DRAWN_MAX + 1, cursor=place(cursor)),
        )
    is_drawn = cursor is None and page.cursor is None
    culprits = explained.facts.get("waits_for") or explained.facts.get("failed_members") or []
    ids = [id for id, _state in culprits[:CULPRITS_MAX]]
    return {
        "group": group,
        "why": without_state(group.state, explained.why),
        "culprits": [task for task in await together(*[partial(_get, client, id) for id in ids]) if task],
        "states": [(name, group.members[name]) for name in reversed(STATE_NAMES) if group.members.get(name)],
        "ended": group.total - sum(group.members.get(name, 0) for name in STATE_NAMES if name not in END_NAMES),
        "graph": graph.of_members(page.tasks) if is_drawn and page.tasks else None,
        "timeline": timeline.of_members(page.tasks, now) if is_drawn else None,
        "types": None if is_drawn or is_refresh or cursor else await _types(client, id),
        "members": page.tasks,
        "next": cursor_text(page.cursor),
    }


async def _get(client: AsyncClient, id: str) -> TaskInfo | None:
    return await unless(client.get(id, parts=PART_RESULT))


async def _types(client: AsyncClient, id: str) -> tuple[list[tuple[str, int]], int]:
    """How many of each, the most first; of how many."""
    found: Counter[str] = Counter()
    cursor = None
    with anyio.move_on_after(COUNT_S):
        while True:
            page = await client.group_members(id, parts=0, limit=DRAWN_MAX, cursor=cursor)
            found.update(member.type for member in page.tasks)
            cursor = page.cursor
            if cursor is None or found.total() >= COUNTED_MAX:
                break
    return found.most_common(TYPES_MAX), found.total()
