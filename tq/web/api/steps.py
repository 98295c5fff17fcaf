"""A durable task's step history: the API operations, and the timeline and table of steps on the task's page."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Final

import attrs

from tq import limits
from tq.auth.permissions import Permission
from tq.client.async_client import AsyncClient
from tq.client.models import TaskInfo
from tq.client.operations.steps import StepInfo, StepPager
from tq.client.task_records import RunningStep
from tq.errors import NotFound
from tq.model.enums import PART_RESULT
from tq.util.units import format_rough_duration
from tq.web.api.operations import endpoint, get_created_status
from tq.web.api.schemas import String
from tq.web.api.tasks import Cursor, Id, State, decode_cursor, encode_cursor, translate_cursor_errors
from tq.web.overview import gather
from tq.web.request_context import RequestContext
from tq.web.svg.timeline import Row, Span, SpanKind, Timeline, build_timeline

STEP_KEY: Final = String(32, 32, "[0-9a-f]{32}", "a step key (32 lower-case hexadecimal digits)")
PAGES_MAX: Final = 8
"""The most pages of step history that the task's page reads. Each has about one megabyte."""
SHOWN_MAX: Final = 200
TASKS_MAX: Final = 50
"""The most awaited tasks and compensations whose state the page looks up."""
HEARTBEAT_AGE_MAX_S: Final = limits.HEARTBEAT_MS_DEFAULT / 1000 + 5
"""How long after a step has finished the latest heartbeat may still list it as running."""
START_TOLERANCE_S: Final = 1.0
"""How far the start time of a step in a heartbeat can precede the start time in its record."""


@attrs.frozen
class Steps:
    """A page of a task's step history, in starting order. Pass ``next`` as ``cursor`` to get the next page. It is null
    on the last page.
    """

    items: list[StepInfo]
    next: str | None


@endpoint("GET", "/tasks/{id}/steps", Permission.SUBMIT | Permission.READ | Permission.WORK, "tq status {id}")
async def list_steps(context: RequestContext, id: Id, cursor: Cursor = None) -> Steps:
    """List a durable task's step history.

    The history includes steps with their results or errors, sleeps, and submitted or awaited tasks.
    """
    with translate_cursor_errors(cursor):
        page = await context.client.steps(id, cursor=decode_cursor(cursor))
    return Steps(page.steps, encode_cursor(page.cursor))


@endpoint(
    "POST",
    "/tasks/{id}/run-again",
    Permission.SUBMIT,
    "tq run-again {id} --from {step}",
    get_status=get_created_status,
    statuses=(200, 201),
)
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
        task: The task that the step waits for, if there is exactly one.
        undo: The step's compensation task, once it has been submitted.
        can_rerun_from: A new task can reuse the earlier steps, because none of them has been compensated.
        is_wait: The row only waits for tasks that an earlier row has submitted.
        is_awaited_later: A later row waits for this row's only task, and shows its outcome.
    """

    step: StepInfo
    state: str
    duration_s: float
    task: TaskInfo | None
    undo: TaskInfo | None
    can_rerun_from: bool
    is_wait: bool = False
    is_awaited_later: bool = False

    @property
    def label(self) -> str:
        return f"{self.step.name} (wait)" if self.is_wait else self.step.name


@attrs.frozen
class StepTable:
    """The latest steps of a task.

    Attributes:
        omitted_count: The number of earlier steps that are not shown.
        is_truncated: The history has more pages, which were not read.
        is_running: The task is running, so its unfinished steps are running too.
    """

    rows: list[StepRow]
    omitted_count: int
    is_truncated: bool
    is_running: bool = False

    @property
    def timeline(self) -> Timeline | None:
        """The rows on a time axis. If there are too many, failed and unfinished steps take precedence."""
        return build_timeline([_build_timeline_row(row, self.is_running) for row in self.rows])


async def load_step_table(context: RequestContext, task: TaskInfo, now: float) -> StepTable | None:
    """Load a task's step history for the web UI, or return None if it has no steps. ``now`` is a Unix timestamp.

    The child tasks and compensations of the shown steps are fetched too, so that the table can show their states.
    """
    client = context.client
    pager = StepPager()
    with suppress(NotFound):  # The task was purged.
        while pager.has_more and pager.page_count < PAGES_MAX:
            pager.add(await client.steps(task.id, cursor=pager.cursor))
    steps = add_running_steps(pager.merged_steps(), task.running_steps, now)
    if not steps:
        return None
    shown = steps[-SHOWN_MAX:]
    # A row shows the state of an awaited task only if its step waits for exactly one.
    awaited_ids = [step.tasks[0] for step in shown if len(step.tasks) == 1]
    ids = awaited_ids + [step.undo for step in shown if step.undo]
    related = await gather(*[partial(_fetch_task, client, id) for id in ids[-TASKS_MAX:]])
    tasks = {other.id: other for other in related if other is not None}
    rows = build_rows(shown, tasks, task.ended_at or now)
    return StepTable(
        rows,
        omitted_count=len(steps) - len(shown),
        is_truncated=pager.cursor is not None,
        is_running=task.state == "running",
    )


def add_running_steps(recorded: Sequence[StepInfo], running: Sequence[RunningStep], now: float) -> list[StepInfo]:
    """Return a durable task's recorded steps, followed by the other steps that its worker reports as running.

    ``running`` comes from the worker's latest heartbeat. Such a step is already in ``recorded`` if its start was
    stored, or if it has finished since that heartbeat. Heartbeats have no step keys, so steps are matched by name and
    time.
    """
    # Only unfinished or recently finished steps can appear in the latest heartbeat.
    candidates = [
        step for step in recorded if step.kind == "step" and (step.ended_at or now) > now - HEARTBEAT_AGE_MAX_S
    ]
    steps = list(recorded)
    for number, reported in enumerate(running):
        match = next((step for step in candidates if _is_same_run(step, reported)), None)
        if match is None:
            steps.append(StepInfo(f"running-{number}", "step", reported.name, reported.started_at))
        else:
            candidates.remove(match)
    return steps


def _is_same_run(step: StepInfo, reported: RunningStep) -> bool:
    """Return whether a step in the history is the same execution that a worker's heartbeat reported as running.

    The names must match. If the step has finished, the reported start must also lie within its run time.
    """
    return step.name == reported.name and (
        step.ended_at is None or step.started_at - START_TOLERANCE_S <= reported.started_at < step.ended_at
    )


async def _fetch_task(client: AsyncClient, id: str) -> TaskInfo | None:
    try:
        return await client.get(id, parts=PART_RESULT)
    except NotFound:
        return None


def build_rows(steps: Sequence[StepInfo], tasks: Mapping[str, TaskInfo], now: float) -> list[StepRow]:
    """Build a row for each step. ``tasks`` has the tasks that the steps refer to, by ID.

    ``now`` is the current time, or the time at which the durable task finished. The history describes a submission and
    a wait alike, so only the first row with a task counts as its submission.

    Rerunning from a step reuses the results of the earlier steps. It is therefore offered only if no compensation
    (``undo``) task has been submitted for an earlier step.
    """
    rows: list[StepRow] = []
    last_position = {step.tasks: position for position, step in enumerate(steps)}
    seen: set[str] = set()
    for position, step in enumerate(steps):
        is_wait = bool(step.tasks) and seen.issuperset(step.tasks)
        is_awaited_later = not is_wait and len(step.tasks) == 1 and last_position[step.tasks] > position
        seen.update(step.tasks)
        duration_s = max(0.0, min(now, _get_end_time(step, tasks, now)) - step.started_at)
        task = tasks.get(step.tasks[0]) if len(step.tasks) == 1 else None
        undo = tasks.get(step.undo or "")
        can_rerun_from = not any(row.undo for row in rows)
        state = _get_display_state(step, task, now)
        rows.append(StepRow(step, state, duration_s, task, undo, can_rerun_from, is_wait, is_awaited_later))
    return rows


def _build_timeline_row(row: StepRow, is_task_running: bool) -> Row:
    """Convert a row of the step table to a timeline bar with a caption, such as ``ran for 3 s``.

    A bar takes its colour from a task state. An unfinished step of a task that is no longer running has an unknown
    outcome, and is drawn in the colour of a cancelled task. Rows that are not completed are pinned, so that they are
    drawn even if there are too many.
    """
    step, state = row.step, row.state
    duration = format_rough_duration(row.duration_s)
    is_unfinished_step = step.kind == "step" and step.outcome is None
    if is_unfinished_step and step.error is not None:
        caption = "last try failed"
    elif is_unfinished_step and not is_task_running:
        state, caption = "cancelled", "outcome unknown"
    elif state == "completed":
        caption = f"{'finished after' if row.is_awaited_later else _PAST_VERBS[step.kind]} {duration}"
    elif state in _FAILURE_VERBS:
        caption = f"{_FAILURE_VERBS[state]} after {duration}"
    else:
        caption = f"{_PRESENT_VERBS[step.kind]} for {duration}"
    span = Span(_SPAN_KINDS[step.kind], step.started_at, step.started_at + row.duration_s, step.name)
    link = f"/tasks/{step.tasks[0]}" if len(step.tasks) == 1 else ""
    return Row(row.label, state, [span], link, caption, is_pinned=state != "completed")


_SPAN_KINDS: Final[dict[str, SpanKind]] = {"step": "ran", "sleep": "slept", "task": "after"}
_PAST_VERBS: Final = {"step": "ran for", "sleep": "slept for", "task": "waited for"}
_PRESENT_VERBS: Final = {"step": "running", "sleep": "sleeping", "task": "waiting"}
_FAILURE_VERBS: Final = {"dead": "failed", "cancelled": "cancelled", "expired": "timed out", "skipped": "skipped"}


def _get_end_time(step: StepInfo, tasks: Mapping[str, TaskInfo], now: float) -> float:
    """Return when a step ended: when its last awaited task finished, or at its own end time if that is earlier."""
    ends = [tasks[id].ended_at if id in tasks else None for id in step.tasks]
    last = max((now if end is None else end for end in ends), default=now)
    return last if step.ended_at is None else min(last, step.ended_at)


def _get_display_state(step: StepInfo, task: TaskInfo | None, now: float) -> str:
    """Return the task state whose label and colour represent an entry in a step history.

    ``task`` is the task that the entry waits for, if there is exactly one. A wait that timed out before that task
    finished is ``expired``.
    """
    has_task_finished_in_time = task and task.ended_at and task.ended_at <= (step.ended_at or 0)
    if step.has_timed_out(now) and not has_task_finished_in_time:
        return "expired"
    if task is not None:
        return task.state
    if step.outcome is not None:
        return STATES_BY_OUTCOME[step.outcome]
    if step.kind == "step":
        return "running"
    return "completed" if step.ended_at is not None and step.ended_at <= now else "waiting"


STATES_BY_OUTCOME: Final = {"completed": "completed", "failed": "dead", "cut_off": "cancelled"}
