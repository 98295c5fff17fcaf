"""Reads the tasks of a workflow or group for its graph and timeline, within a fixed budget.

A group is *expanded* into its members, and a task into the workflow that it has returned. Failed parts are expanded
first. A part that would exceed the budget stays one node, which links to its own page.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

import attrs

from tq.client.async_client import AsyncClient
from tq.client.causes import facts_of
from tq.client.models import Attempt, TaskInfo
from tq.errors import InvalidState, NotFound, PermissionDenied, Unsupported
from tq.model.enums import NO_PARTS, PART_HISTORY, PURGED
from tq.web.overview import gather
from tq.web.svg import graph, timeline

TASKS_MAX: Final = 200
CALLS_MAX: Final = 400
"""The client calls that find the tasks. Their arguments take at most two more calls for each task."""
ID_TIME_CHARS: Final = 13
"""The length of the part of a UUIDv7 that holds the millisecond in which it was generated."""


class TaskGraph:
    """The tasks that one page draws.

    Attributes:
        gaps: Why parts are missing: ``purged``, ``unrecorded``, ``hidden`` from the API key, or too ``large``.
    """

    def __init__(self, client: AsyncClient) -> None:
        self.gaps: set[str] = set()
        self._client = client
        self._calls_left = CALLS_MAX
        self._tasks: dict[str, TaskInfo] = {}
        self._unexpanded: list[TaskInfo] = []
        self._last_parts: dict[str, list[str]] = {}  # The parts in which each expanded item ends.
        self._returned_by: dict[str, str | None] = {}

    async def read[T](self, call: Callable[..., Awaitable[T]], id: str, **options: Any) -> T | None:
        """Return a call's result, or record why there is none."""
        if not self._calls_left:
            self.gaps.add("large")
            return None
        self._calls_left -= 1
        try:
            return await call(id, **options)
        except NotFound:
            self.gaps.add("purged")
        except InvalidState, Unsupported:
            self.gaps.add("unrecorded")
        except PermissionDenied:
            self.gaps.add("hidden")
        return None

    async def add_steps(self, steps: Sequence[TaskInfo], returned_by: str | None = None) -> None:
        """Add the tasks and groups of a chain."""
        if len(steps) > self._room:
            self.gaps.add("large")
        edges: tuple[tuple[str, str], ...] = ()  # A group stores no dependency on the previous step.
        for step in await gather(*[partial(self._with_history, step) for step in steps[: self._room]]):
            self._add(attrs.evolve(step, depends_on=edges) if step.members else step, returned_by)
            edges = ((step.id, "success"),)

    async def expand(self, *, with_dependencies: bool = False) -> None:
        """Expand the parts, and check that the tasks on which they depend still exist. Optionally add those too."""
        checked: set[str] = set()
        while True:  # Each round removes a part or checks an ID, and only the budget's calls add more.
            if self._unexpanded:
                self._unexpanded.sort(key=lambda task: (task.state != "dead", task.state == "completed"))
                part = self._unexpanded.pop(0)
                await (self._expand_returned(part) if part.members is None else self._expand_group(part))
                continue
            needed = {id for task in self._tasks.values() for id, _on in task.depends_on}
            if not (missing := sorted(needed.difference(self._tasks, self._last_parts, checked))):
                return
            checked.update(missing)
            for id in missing[:TASKS_MAX]:
                if (task := await self.read(self._client.get, id, parts=NO_PARTS)) and with_dependencies:
                    await self.add_steps([task])

    async def draw(self, now: float) -> dict[str, Any]:
        """Return the argument of the macro ``diagrams``."""
        arguments = await self._read_arguments()
        tasks = [
            attrs.evolve(task, arguments=arguments.get(id), depends_on=self._list_edges(task))
            for id, task in self._tasks.items()
        ]
        return {
            "tasks": tasks,
            "returning_ids": {task.id for task in tasks if _find_return(task)},
            "gaps": self.gaps,
            "graph": graph.build_graph(tasks) if tasks else None,
            "timeline": timeline.build_group_timeline([_with_own_run(task) for task in tasks], now),
        }

    @property
    def _room(self) -> int:
        return TASKS_MAX - len(self._tasks)

    def _add(self, task: TaskInfo, returned_by: str | None) -> None:
        if task.state == PURGED:
            self.gaps.add("purged")
        elif task.id in self._returned_by:  # Several parts share it, so an inferred edge could form a cycle.
            self._returned_by[task.id] = None
        else:
            self._tasks[task.id], self._returned_by[task.id] = task, returned_by
            if task.members is not None or _find_return(task):
                self._unexpanded.append(task)

    async def _with_history(self, task: TaskInfo) -> TaskInfo:
        has_history = task.fence or task.state == "dead"
        return (await self.read(self._client.get, task.id, parts=PART_HISTORY) if has_history else None) or task

    async def _expand_group(self, group: TaskInfo) -> None:
        total, room = (group.members or {})["total"], self._room + 1
        limit = room + 1 if total <= room else 1
        if (page := await self.read(self._client.group_members, group.id, parts=PART_HISTORY, limit=limit)) is None:
            return
        if page.cursor is not None:
            self.gaps.add("large")
            self._tasks[group.id] = attrs.evolve(group, depends_on=page.tasks[0].depends_on or group.depends_on)
            return
        last_parts = [member.id for member in page.tasks if not member.step and member.state != PURGED]
        if len(last_parts) < total:
            self.gaps.add("purged")
        if last_parts:
            del self._tasks[group.id]
            self._last_parts[group.id] = last_parts
            for member in page.tasks:
                edges = group.depends_on if member.members else member.depends_on
                self._add(attrs.evolve(member, depends_on=edges), self._returned_by[group.id])

    async def _expand_returned(self, task: TaskInfo) -> None:
        if (explanation := await self.read(self._client.explain, task.id)) is None:
            return
        last_id = facts_of(explanation).get("returned")
        if last_id is None:
            self.gaps.add("unrecorded")
        elif workflow := await self.read(self._client.workflow, last_id, enclosing=True):
            if len(steps := workflow.steps + workflow.error_handlers) > self._room:
                self.gaps.add("large")
            elif workflow.returned_by != task.id:  # Another workflow has created the last step, which they share.
                self.gaps.add("unrecorded")
            else:
                self._last_parts[task.id] = [last_id]
                await self.add_steps(steps, task.id)

    def _list_edges(self, task: TaskInfo) -> tuple[tuple[str, str], ...]:
        edges = [(end, on) for id, on in task.depends_on for end in self._list_ends(id)]
        if not edges and (returned_by := self._returned_by[task.id]):
            edges = [(returned_by, "success")]
        return tuple(edges)

    def _list_ends(self, id: str) -> list[str]:
        """Return the nodes for which a task that depends on ``id`` waits."""
        if id in self._last_parts:
            return list(dict.fromkeys(end for part in self._last_parts[id] for end in self._list_ends(part)))
        return [id] if id in self._tasks else []

    async def _read_arguments(self) -> dict[str, str | None]:
        """Use listings, which shorten payloads. One listing usually covers the tasks that were submitted together."""
        batches: dict[str, list[str]] = {}
        for id, task in self._tasks.items():
            if task.members is None:
                batches.setdefault(id[:ID_TIME_CHARS], []).append(id)
        arguments: dict[str, str | None] = {}

        async def read_prefix(prefix: str) -> None:
            page = await self._client.list(id_prefix=prefix, limit=TASKS_MAX, arguments=True)
            arguments.update({task.id: task.arguments for task in page.tasks})

        await gather(*[partial(read_prefix, prefix) for prefix in map(_common_prefix, batches.values())])
        await gather(*[partial(read_prefix, id) for ids in batches.values() for id in ids if id not in arguments])
        return arguments


def _find_return(task: TaskInfo) -> Attempt | None:
    return next((attempt for attempt in reversed(task.history) if attempt.outcome == "followed"), None)


def _with_own_run(task: TaskInfo) -> TaskInfo:
    """Show the run in which a task returned a workflow, instead of the later one that only passes on its result."""
    run = _find_return(task)
    return attrs.evolve(task, state="completed", started_at=run.started_at, ended_at=run.ended_at) if run else task


def _common_prefix(ids: list[str]) -> str:
    first, last = min(ids), max(ids)
    return next((first[:index] for index, digit in enumerate(first) if digit != last[index]), first)
