"""Loads the data for the list of durable tasks, and for the form that resolves a paused task."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, cast

import attrs

from tq.client.async_client import AsyncClient
from tq.client.models import TaskInfo
from tq.client.operations.durable_tasks import DurablePage, divergence_key
from tq.model.enums import DurableStatus
from tq.model.explain_facts import ExplainFacts
from tq.web.overview import fetch_or_none, gather

STATUS_LABELS: Final[dict[str, str]] = {
    DurableStatus.RUNNING: "running",
    DurableStatus.QUEUED: "queued",
    DurableStatus.SLEEPING: "sleeping",
    DurableStatus.APPROVAL: "waiting for approval",
    DurableStatus.WAITING: "waiting for tasks or signals",
    DurableStatus.PAUSED: "paused",
}
_WAITING_STATUSES: Final = (DurableStatus.APPROVAL, DurableStatus.WAITING, DurableStatus.SLEEPING)
TASKS_SHOWN: Final = 50
PAUSED_EXAMINED_MAX: Final = 200
"""How many paused tasks are examined to count those with the same divergence."""
COUNT_TIMEOUT_S: Final = 3.0
REFRESH_MS: Final = 15_000
"""The list is refreshed less often than other pages, because the broker scans all retained tasks for it."""


@attrs.frozen
class Divergences:
    """The paused tasks, grouped by divergence.

    Attributes:
        groups: The tasks that share each divergence, largest group first.
        is_partial: More tasks are paused than were examined, so the group sizes are lower bounds.
    """

    groups: list[list[TaskInfo]]
    is_partial: bool


async def load_page(
    client: AsyncClient, status: str | None, queue: str | None, type: str | None, cursor: str | None
) -> dict[str, Any]:
    """Return the template variables for the list of durable tasks.

    For each waiting task, the broker's explanation (``facts``) is fetched to show what the task is waiting for. The
    first page also summarizes divergences: tasks that are paused because their code no longer matches their step
    history.

    Raises:
        InvalidRequest: A filter or the cursor is invalid.
    """
    list_tasks = partial(client.durable_tasks, status, queue=queue, type=type, limit=TASKS_SHOWN, cursor=cursor)
    # The page is still useful without counts, which take a full scan. Paused tasks are then listed immediately.
    page: DurablePage = await fetch_or_none(list_tasks(counts=True, timeout=COUNT_TIMEOUT_S)) or await list_tasks()
    waiting = [task for task in page.tasks if task.durable_status in _WAITING_STATUSES]
    facts = await gather(*[partial(_fetch_facts, client, task.id) for task in waiting])
    shows_divergences = status in (None, DurableStatus.PAUSED) and cursor is None
    return {
        "tasks": page.tasks,
        "next": page.cursor,
        "counts": page.counts,
        "facts": {task.id: task_facts for task, task_facts in zip(waiting, facts, strict=True)},
        "divergences": await _load_divergences(client, queue, type) if shows_divergences else None,
        "status_labels": STATUS_LABELS,
        "refresh_ms": REFRESH_MS,
    }


async def count_same_divergence(client: AsyncClient, task: TaskInfo) -> tuple[int, bool]:
    """Return how many paused tasks have this task's divergence, and whether that is only a lower bound.

    The count includes this task, and is 0 if it is not paused.
    """
    if task.divergence is None:
        return 0, False
    divergences = await _load_divergences(client, None, task.type)
    same_group = next((group for group in divergences.groups if divergence_key(group[0]) == divergence_key(task)), [])
    return len({task.id, *[other.id for other in same_group]}), divergences.is_partial


def group_by_divergence(tasks: Sequence[TaskInfo]) -> list[list[TaskInfo]]:
    """Group paused durable tasks whose code differs from their step history in the same way, largest group first."""
    groups: dict[tuple[str, ...], list[TaskInfo]] = {}
    for task in tasks:
        groups.setdefault(divergence_key(task), []).append(task)
    return sorted(groups.values(), key=len, reverse=True)


async def _load_divergences(client: AsyncClient, queue: str | None, type: str | None) -> Divergences:
    page = await client.durable_tasks(DurableStatus.PAUSED, queue=queue, type=type, limit=PAUSED_EXAMINED_MAX)
    return Divergences(group_by_divergence(page.tasks), page.cursor is not None)


async def _fetch_facts(client: AsyncClient, id: str) -> ExplainFacts:
    """Return what a task is waiting for, or no facts if it was purged after it was listed."""
    explanation = await fetch_or_none(client.explain(id))
    return cast(ExplainFacts, {} if explanation is None else explanation.facts)
