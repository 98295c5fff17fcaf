"""Lets a compensation (undo) task read the result of its step, which is stored in another task's step log."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tq.app.effects import Effects, client_call
from tq.client.operations.steps import StepInfo
from tq.errors import NotFound
from tq.model.enums import RUN_AGAIN_HEADER, STEP_HEADER
from tq.worker.context import Context

if TYPE_CHECKING:
    from tq.app.app import App


def is_undo(context: Context) -> bool:
    """Return whether the running task is the compensation of a step."""
    return context.inputs is not None and STEP_HEADER in context.headers


def find_compensated_step(app: App, context: Context) -> Effects[list[StepInfo]]:
    """Return a list with the step that the running task compensates, or an empty list if that step has no result."""
    assert context.inputs is not None
    _parameter, parent_id, *_ = context.inputs.rows[0]
    cursor, step_key = None, None
    undo_ids = yield from _find_undo_ids(app, context)
    while True:
        page = yield client_call(app, "steps", parent_id, cursor=cursor)
        for step in page.steps:
            if step.undo in undo_ids:
                step_key = step.key
            # The result can be on a later page than the step's start.
            if step.key == step_key and step.result is not None:
                return [step]
        if page.cursor is None:
            return []
        cursor = page.cursor


def _find_undo_ids(app: App, context: Context) -> Effects[set[str]]:
    """Return the IDs of this compensation and of the earlier ones that it reruns. The step refers to the earliest."""
    ids, previous_id = {context.id}, context.headers.get(RUN_AGAIN_HEADER)
    while previous_id is not None and previous_id not in ids:
        ids.add(previous_id)
        try:
            task = yield client_call(app, "get", previous_id)
        except NotFound:
            break
        previous_id = task.headers.get(RUN_AGAIN_HEADER)
    return ids
