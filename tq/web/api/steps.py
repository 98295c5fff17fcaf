"""What a task remembers of its run: by HTTP as it is, and on its page as one line of time."""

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
from tq.web.api.tasks import Cursor, Id, State, decode_cursor, encode_cursor, translate_cursor_errors
from tq.web.overview import gather
from tq.web.request_context import RequestContext
from tq.web.svg.charts import WIDTH
from tq.web.svg.timeline import BAR_WIDTH_MIN

STEP_KEY: Final = String(32, 32, "[0-9a-f]{32}", "a step key (32 lower-case hexadecimal digits)")
PAGES_MAX: Final = 8
"""Of about a megabyte each."""
SHOWN_MAX: Final = 200
TASKS_MAX: Final = 50
"""Of these the page says how they ended."""
PART_RESULT: Final = 2


@attrs.frozen
class Steps:
    """What a task remembers, in the order in which it began. next: give it as ``cursor`` for the next part; null: that
    was all."""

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
    made = await context.client.run_again(id, step)
    return State(made.id, made.state or "")


# ---- on the page -------------------------------------------------------------------------------------


@attrs.frozen
class StepRow:
    """state: as of a task, whose colour it gets. x, width: of its bar. task: the one that it waits for, if it is one;
    undo: the one that undoes it, once that is there. may_begin: a new task can take over what was done before it."""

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
    """The last steps. earlier: how many more there are. is_cut: and even more behind them, which nobody has read."""

    rows: list[StepRow]
    omitted_count: int
    is_truncated: bool


async def load_step_table(context: RequestContext, id: str, now: float) -> StepTable | None:
    """now: epoch seconds. None: it remembers nothing."""
    client = context.client
    steps: list[StepInfo] = []
    cursor = None
    for _ in range(PAGES_MAX):
        try:
            page = await client.steps(id, cursor=cursor)
        except (NotFound, Unsupported):  # purged meanwhile; an older broker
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
    own, *found = await gather(*[partial(_fetch_task, client, one) for one in (id, *ids[-TASKS_MAX:])])
    tasks = {task.id: task for task in found if task is not None}
    until = now if own is None or own.ended_at is None else own.ended_at
    return StepTable(build_rows(shown, tasks, until), len(steps) - len(shown), cursor is not None)


async def _fetch_task(client: AsyncClient, id: str) -> TaskInfo | None:
    try:
        return await client.get(id, parts=PART_RESULT)
    except NotFound:
        return None


def build_rows(steps: Sequence[StepInfo], tasks: Mapping[str, TaskInfo], now: float) -> list[StepRow]:
    """One below the other, over one time. tasks: what is known of those that they name. now: or when all ended."""
    ends = [max(step.started_at, min(now, _get_end_time(step, tasks, now))) for step in steps]
    since = min(step.started_at for step in steps)
    whole = max(max(ends) - since, 0.001)
    rows: list[StepRow] = []
    for step, end in zip(steps, ends, strict=True):
        width = max(BAR_WIDTH_MIN, WIDTH * (end - step.started_at) / whole)
        x = min(WIDTH * (step.started_at - since) / whole, WIDTH - width)
        task = tasks.get(step.tasks[0]) if len(step.tasks) == 1 else None
        undo = tasks.get(step.undo or "")
        may_begin = not any(row.undo for row in rows)
        rows.append(
            StepRow(step, _get_display_state(step, task, now), end - step.started_at, x, width, task, undo, may_begin)
        )
    return rows


def _get_end_time(step: StepInfo, tasks: Mapping[str, TaskInfo], now: float) -> float:
    ends = [tasks[id].ended_at if id in tasks else None for id in step.tasks]
    last = max((now if end is None else end for end in ends), default=now)
    return last if step.ended_at is None else min(last, step.ended_at)


def _get_display_state(step: StepInfo, task: TaskInfo | None, now: float) -> str:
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
"""By the outcome of a step."""
