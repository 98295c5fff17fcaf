"""Rendering of a task's page without a server."""

from typing import Any

from tq.client.models import TaskInfo
from tq.system import RealClock
from tq.web.api.steps import StepTable
from tq.web.ui.render import Renderer
from tq.web.ui.truncate import to_editable_text

RENDERER = Renderer(RealClock())  # A new renderer would compile the templates again.


def page(
    steps: StepTable | None = None,
    *,
    is_undone: bool = False,
    is_key_held: bool = False,
    permitted: set[str] | None = None,
    facts: dict[str, Any] | None = None,
    **more: Any,
) -> str:
    task = TaskInfo("01a29d3e-7d6b-7d98-84a2-8a4896e2ea61", "t", "q", "dead", 150, **more)
    return RENDERER.render(
        "task.html",
        task=task,
        explanation="",
        suggestions=[],
        stored_values={},
        payload_text=to_editable_text(task.payload or b"", task.content_type),
        section="/tasks",
        current_path="/tasks",
        can=lambda operation: permitted is None or operation in permitted,
        has_nav=True,
        nav=[],
        has_login=False,
        source=None,
        flash="",
        is_flash_error=False,
        severity=None,
        form_token="",
        steps=steps,
        promise_form=None,
        failed_undos=[],
        alike=(1, False),
        awaited_signals=[],
        rejected_undos=[["u2", "refund", "this id is taken <"]],
        facts={"is_undone": is_undone, "is_key_held": is_key_held, **(facts or {})},
    )
