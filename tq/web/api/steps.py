"""A durable task's step history: the API operations, and the table of steps on the task's page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Annotated, Final

import attrs

from tq.client.async_client import AsyncClient
from tq.client.models import TaskInfo
from tq.client.operations.steps import StepInfo, merge_by_key
from tq.errors import NotFound, Unsupported
from tq.web.api.schemas import String
from tq.web.api.tasks import PART_RESULT, Cursor, Id, State, decode_cursor, encode_cursor, translate_cursor_errors
from tq.web.overview import gather
from tq.web.request_context import RequestContext
from tq.web.svg.charts import WIDTH
from tq.web.svg.timeline import BAR_WIDTH_MIN

STEP_KEY: Final = String(32, 32, "[0-9a-f]{32}", "a step key (32 lower-case hexadecimal digits)")
PAGES_MAX: Final = 8
"""The most pages of step history that the task's page reads. Each has about one megabyte."""
SHOWN_MAX: Final = 200
TASKS_MAX: Final = 50
"""The most awaited tasks and compensations whose state the page looks up."""


@attrs.frozen
class Steps:
    """A page of a task's step history, in starting order. Pass ``next`` as ``cursor`` to get the next page. It is null
    on the last page.
    """

    items: list[StepInfo]
    next: str | None


async def list_steps(context: RequestContext, id: Id, cursor: Cursor = None) -> Steps:
    """List a durable task's step history.

    The history includes steps with their results or errors, sleeps, and submitted or awaited tasks.
    """
    with translate_cursor_errors(cursor):
        page = await context.client.steps(id, cursor=decode_cursor(cursor))
    return Steps(page.steps, encode_cursor(page.cursor))


async def run_task_again(context: RequestContext, id: Id, step: Annotated[str | None, STEP_KEY] = None) -> State:
    """Run a finished task again as a new task.

    To rerun from a particular step, set ``step`` to that step's ``key``. The results of earlier steps are reused.
    """
    submitted = await context.client.run_again(id, step)
    return State(submitted.id, submitted.state or "")


# ---- the web UI's step table -------------------------------------------------------------------------


@attrs.frozen
class StepRow:
    """One row of the step table.

    Attributes:
        state: The task state whose colour the row uses.
        x: The left edge of the row's timeline bar.
        width: The width of that bar.
        task: The task that the step waits for, if there is exactly one.
        undo: The step's compensation task, once it has been submitted.
        can_rerun_from: A new task can reuse the earlier steps, because none of them has been compensated.
    """

    step: StepInfo
    state: str
    duration_s: float
    x: float
    width: float
    task: TaskInfo | None
    undo: TaskInfo | None
    can_rerun_from: bool


@attrs.frozen
class StepTable:
    """The latest steps of a task.

    Attributes:
        omitted_count: The number of earlier steps that are not shown.
        is_truncated: The history has more pages, which were not read.
    """

    rows: list[StepRow]
    omitted_count: int
    is_truncated: bool


async def load_step_table(context: RequestContext, id: str, now: float) -> StepTable | None:
    """Load the step table of a task, or return None if it has no steps. ``now`` is a Unix timestamp."""
    client = context.client
    steps: list[StepInfo] = []
    cursor = None
    for _ in range(PAGES_MAX):
        try:
            page = await client.steps(id, cursor=cursor)
        except (NotFound, Unsupported):  # The task was purged, or the broker is too old to support steps.
            break
        steps += page.steps
        cursor = page.cursor
        if cursor is None:
            break
    steps = merge_by_key(steps)
    if not steps:
        return None
    shown = steps[-SHOWN_MAX:]
    ids = [step.tasks[0] for step in shown if len(step.tasks) == 1] + [step.undo for step in shown if step.undo]
    durable_task, *related = await gather(
        *[partial(_fetch_task, client, task_id) for task_id in (id, *ids[-TASKS_MAX:])]
    )
    tasks = {task.id: task for task in related if task is not None}
    until = now if durable_task is None or durable_task.ended_at is None else durable_task.ended_at
    return StepTable(build_rows(shown, tasks, until), len(steps) - len(shown), cursor is not None)


async def _fetch_task(client: AsyncClient, id: str) -> TaskInfo | None:
    try:
        return await client.get(id, parts=PART_RESULT)
    except NotFound:
        return None


def build_rows(steps: Sequence[StepInfo], tasks: Mapping[str, TaskInfo], now: float) -> list[StepRow]:
    """Build one row for each step, with bars on a shared time axis.

    ``tasks`` holds the tasks that the steps refer to, by ID. ``now`` is the current time, or the time at which the
    durable task finished.
    """
    ends = [max(step.started_at, min(now, _get_end_time(step, tasks, now))) for step in steps]
    since = min(step.started_at for step in steps)
    total_s = max(max(ends) - since, 0.001)
    rows: list[StepRow] = []
    for step, end in zip(steps, ends, strict=True):
        width = max(BAR_WIDTH_MIN, WIDTH * (end - step.started_at) / total_s)
        x = min(WIDTH * (step.started_at - since) / total_s, WIDTH - width)
        task = tasks.get(step.tasks[0]) if len(step.tasks) == 1 else None
        undo = tasks.get(step.undo or "")
        can_rerun_from = not any(row.undo for row in rows)
        rows.append(
            StepRow(
                step, _get_display_state(step, task, now), end - step.started_at, x, width, task, undo, can_rerun_from
            )
        )
    return rows


def _get_end_time(step: StepInfo, tasks: Mapping[str, TaskInfo], now: float) -> float:
    """Return when a step ended: when its last awaited task finished, or at its own end time if that is earlier."""
    ends = [tasks[id].ended_at if id in tasks else None for id in step.tasks]
    last = max((now if end is None else end for end in ends), default=now)
    return last if step.ended_at is None else min(last, step.ended_at)


def _get_display_state(step: StepInfo, task: TaskInfo | None, now: float) -> str:
    """Return the task state that represents a step. A wait that timed out before its task finished is ``expired``."""
    if step.has_timed_out(now) and not (task and task.ended_at and task.ended_at <= (step.ended_at or 0)):
        return "expired"
    if task is not None:
        return task.state
    if step.outcome is not None:
        return STATES_BY_OUTCOME[step.outcome]
    if step.kind == "step":
        return "running"
    return "completed" if step.ended_at is not None and step.ended_at <= now else "waiting"


STATES_BY_OUTCOME: Final = {"completed": "completed", "failed": "dead", "cut_off": "cancelled"}
"""The task state that represents each step outcome."""
