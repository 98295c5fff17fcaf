"""Loads the data for a group's page: its progress, the members that block it, and all of its members.

A small group is drawn as a graph and a timeline. A large group's members are counted by task type.
"""

from collections import Counter
from functools import partial
from typing import Any, Final

import anyio

from tq.client.async_client import AsyncClient
from tq.client.causes import facts_of, select_decisive
from tq.client.models import TaskInfo
from tq.client.whole_workflows import count_unfinished
from tq.model.enums import NO_PARTS, PART_RESULT, STATE_NAMES
from tq.model.explain_facts import ExplainFacts
from tq.web.api.tasks import decode_cursor, encode_cursor, translate_cursor_errors
from tq.web.overview import fetch_or_none, gather
from tq.web.request_context import RequestContext
from tq.web.ui.render import strip_state
from tq.web.ui.task_graph import ID_TIME_CHARS, TASKS_MAX, TaskGraph
from tq.web.ui.task_names import load_names

BLOCKERS_MAX: Final = 5
"""The most unfinished or failed members that the page highlights."""
COUNTED_MAX: Final = 10_000
TYPES_MAX: Final = 50
COUNT_TIMEOUT_S: Final = 1.0
DEPENDENTS_MAX: Final = 10


async def load_page(
    context: RequestContext, id: str, cursor: str | None, now: float, *, is_refresh: bool
) -> dict[str, Any]:
    """Return the template variables for a task group's page.

    A group whose members fit on one page gets a dependency graph and a timeline. The first page of a larger group gets
    member counts by task type instead. Counting takes many requests, so an automatic refresh (``is_refresh``) skips it,
    and the browser keeps showing the earlier counts.

    Raises:
        NotFound: The group does not exist.
        InvalidRequest: The ID belongs to a task.
    """
    client = context.client
    with translate_cursor_errors(cursor):
        group, explanation, page = await gather(
            lambda: client.group(id),
            lambda: client.explain(id),
            # ``NO_PARTS`` omits each member's payload, result and attempts.
            lambda: client.group_members(id, parts=NO_PARTS, limit=TASKS_MAX + 1, cursor=decode_cursor(cursor)),
        )
    fits_on_one_page = cursor is None and page.cursor is None
    facts = facts_of(explanation)
    # The blockers are the unfinished members, or else the members that failed.
    blockers = facts.get("waits_for") or facts.get("failed_members") or []
    ids = [id for id, _state in blockers[:BLOCKERS_MAX]]
    return {
        "group": group,
        "explanation": strip_state(group.state, explanation.why),
        "causes": select_decisive(explanation.causes),
        "blockers": [task for task in await gather(*[partial(_fetch_member, client, id) for id in ids]) if task],
        "facts": facts,
        "dependents": await _find_dependents(client, id, facts),
        "states": [(name, group.members[name]) for name in reversed(STATE_NAMES) if group.members.get(name)],
        "finished_count": group.total - count_unfinished(group.members),
        "drawing": await _draw(client, id, now) if fits_on_one_page and page.tasks else None,
        "names": await load_names(client, [explanation, *explanation.causes]),
        "types": None if fits_on_one_page or is_refresh or cursor else await _count_types(client, id),
        "members": page.tasks,
        "next": encode_cursor(page.cursor),
    }


async def _draw(client: AsyncClient, id: str, now: float) -> dict[str, Any]:
    graph = TaskGraph(client)
    await graph.add_steps([await client.get(id, parts=NO_PARTS)])
    await graph.expand()
    return await graph.draw(now)


async def _fetch_member(client: AsyncClient, id: str) -> TaskInfo | None:
    return await fetch_or_none(client.get(id, parts=PART_RESULT))


async def _find_dependents(client: AsyncClient, id: str, facts: ExplainFacts) -> list[TaskInfo]:
    """Return up to ``DEPENDENTS_MAX`` tasks that depend on the group ``id``.

    The broker's explanation (``facts``) lists only the dependents that are waiting for the group or were skipped
    because of it. The other dependents are found by ID. IDs start with a timestamp, so the tasks that were submitted
    together with the group share its ID prefix.
    """
    listed_dependents = await gather(
        *[partial(_fetch_member, client, task_id) for task_id, _ in facts.get("dependents", ())]
    )
    page = await client.list(id_prefix=id[:ID_TIME_CHARS], limit=TASKS_MAX)
    by_id = {task.id: task for task in page.tasks if id in dict(task.depends_on)}
    by_id |= {task.id: task for task in listed_dependents if task is not None}
    return [by_id[task_id] for task_id in sorted(by_id)[:DEPENDENTS_MAX]]


async def _count_types(client: AsyncClient, id: str) -> tuple[list[tuple[str, int]], int]:
    """Return the member counts of the most common task types, and the total number of members that were counted.

    Counting stops after ``COUNT_TIMEOUT_S`` or about ``COUNTED_MAX`` members, so a large group is only partly counted.
    """
    counts: Counter[str] = Counter()
    cursor = None
    with anyio.move_on_after(COUNT_TIMEOUT_S):
        while True:
            page = await client.group_members(id, parts=NO_PARTS, limit=TASKS_MAX, cursor=cursor)
            counts.update(member.type for member in page.tasks)
            cursor = page.cursor
            if cursor is None or counts.total() >= COUNTED_MAX:
                break
    return counts.most_common(TYPES_MAX), counts.total()
