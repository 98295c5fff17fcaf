"""What an undo may know of the step that it undoes, which another task remembers."""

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
    return context.inputs is not None and STEP_HEADER in context.headers


def find_compensated_step(app: App, context: Context) -> Effects[list[StepInfo]]:
    """The step, if it has returned. context: of its undo."""
    assert context.inputs is not None
    id, cursor, key = context.inputs.rows[0][1], None, None
    undos = yield from _find_undo_ids(app, context)
    while True:
        page = yield client_call(app, "steps", id, cursor=cursor)
        for step in page.steps:
            if step.undo in undos:
                key = step.key
            if step.key == key and step.result is not None:  # on a later page, perhaps
                return [step]
        if page.cursor is None:
            return []
        cursor = page.cursor


def _find_undo_ids(app: App, context: Context) -> Effects[set[str]]:
    """Ids of this undo, and of those that it runs again: the first one is the step's."""
    ids, before = {context.id}, context.headers.get(RUN_AGAIN_HEADER)
    while before is not None and before not in ids:
        ids.add(before)
        try:
            task = yield client_call(app, "get", before)
        except NotFound:
            break
        before = task.headers.get(RUN_AGAIN_HEADER)
    return ids
