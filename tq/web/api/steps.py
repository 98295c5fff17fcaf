"""What a task remembers of its run: by HTTP as it is, and on its page as one line of time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Annotated, Final

import attrs

from tq.client.async_client import AsyncClient
from tq.client.models import TaskInfo
from tq.client.operations.steps import StepInfo, joined
from tq.errors import NotFound, Unsupported
from tq.web.api.schemas import Text
from tq.web.api.tasks import Cursor, Id, State, cursor_text, known_cursor, place
from tq.web.overview import together
from tq.web.request_context import RequestContext
from tq.web.svg.charts import WIDTH
from tq.web.svg.timeline import NARROWEST

KEY: Final = Text(32, 32, "[0-9a-f]{32}", "a step key (32 lower-case hexadecimal digits)")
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
    with known_cursor(cursor):
        page = await context.client.steps(id, cursor=place(cursor))
    return Steps(page.steps, cursor_text(page.cursor))


async def run_task_again(context: RequestContext, id: Id, step: Annotated[str | None, KEY] = None) -> State:
    """Run a finished task again as a new task.

    To rerun from a particular step, set ``step`` to that step's ``key``. The results of earlier steps are reused.
    """
    made = await context.client.run_again(id, step)
    return State(made.id, made.state or "")


# ---- on the page -------------------------------------------------------------------------------------


@attrs.frozen
class Row:
    """state: as of a task, whose colour it gets. x, width: of its bar. task: the one that it waits for, if it is one;
    undo: the one that undoes it, once that is there. may_begin: a new task can take over what was done before it."""

    step: StepInfo
    state: str
    length: float
    x: float
    width: float
    task: TaskInfo | None
    undo: TaskInfo | None
    may_begin: bool


@attrs.frozen
class Shown:
    """The last steps. earlier: how many more there are. is_cut: and even more behind them, which nobody has read."""

    rows: list[Row]
    earlier: int
    is_cut: bool


async def look(context: RequestContext, id: str, now: float) -> Shown | None:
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
    steps = joined(steps)
    if not steps:
        return None
    shown = steps[-SHOWN_MAX:]
    ids = [step.tasks[0] for step in shown if len(step.tasks) == 1] + [step.undo for step in shown if step.undo]
    own, *found = await together(*[partial(_get, client, one) for one in (id, *ids[-TASKS_MAX:])])
    tasks = {task.id: task for task in found if task is not None}
    until = now if own is None or own.ended_at is None else own.ended_at
    return Shown(drawn(shown, tasks, until), len(steps) - len(shown), cursor is not None)


async def _get(client: AsyncClient, id: str) -> TaskInfo | None:
    try:
        return await client.get(id, parts=PART_RESULT)
    except NotFound:
        return None


def drawn(steps: Sequence[StepInfo], tasks: Mapping[str, TaskInfo], now: float) -> list[Row]:
    """One below the other, over one time. tasks: what is known of those that they name. now: or when all ended."""
    ends = [max(step.started_at, min(now, _end(step, tasks, now))) for step in steps]
    since = min(step.started_at for step in steps)
    whole = max(max(ends) - since, 0.001)
    rows: list[Row] = []
    for step, end in zip(steps, ends, strict=True):
        width = max(NARROWEST, WIDTH * (end - step.started_at) / whole)
        x = min(WIDTH * (step.started_at - since) / whole, WIDTH - width)
        task = tasks.get(step.tasks[0]) if len(step.tasks) == 1 else None
        undo = tasks.get(step.undo or "")
        may_begin = not any(row.undo for row in rows)
        rows.append(Row(step, _state(step, task, now), end - step.started_at, x, width, task, undo, may_begin))
    return rows


def _end(step: StepInfo, tasks: Mapping[str, TaskInfo], now: float) -> float:
    ends = [tasks[id].ended_at if id in tasks else None for id in step.tasks]
    last = max((now if end is None else end for end in ends), default=now)
    return last if step.ended_at is None else min(last, step.ended_at)


def _state(step: StepInfo, task: TaskInfo | None, now: float) -> str:
    if step.has_timed_out(now) and not (task and task.ended_at and task.ended_at <= (step.ended_at or 0)):
        return "expired"
    if task is not None:
        return task.state
    if step.outcome is not None:
        return STATES[step.outcome]
    if step.kind == "step":
        return "running"
    return "completed" if step.ended_at is not None and step.ended_at <= now else "waiting"


STATES: Final = {"completed": "completed", "failed": "dead", "cut_off": "cancelled"}
"""By the outcome of a step."""
