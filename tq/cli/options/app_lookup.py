"""Validates a submission against the app's task definitions, for ``tq submit --app``."""

from __future__ import annotations

import typer

from tq.cli.options import app_path
from tq.errors import InvalidRequest
from tq.util.suggest import find_closest


def validate_submission(app: str, type: str, payload: bytes, content_type: str) -> str:
    """Check that the app defines the task type and accepts the payload, and return the task's queue.

    Raises:
        ConfigError: The module or app cannot be loaded.
        BadParameter: The app has no such task, or the payload does not match its parameters.
    """
    from tq.worker.lifecycle import import_errors

    loaded_app = import_errors.load_or_explain(app_path.resolve_app_path(app)).app
    tasks = getattr(loaded_app, "tasks", None)
    if tasks is None:
        raise typer.BadParameter(f"{app} does not define a tq.App", param_hint="--app")
    if type not in tasks:
        similar = [name for name in tasks if name.endswith(f".{type}")] or find_closest(type, tasks)
        hint = f"Did you mean {similar[0]}?" if similar else f"Its tasks are: {', '.join(sorted(tasks))}"
        raise typer.BadParameter(f"{app} has no task {type!r}. {hint}", param_hint="--type")
    task = tasks[type]
    definition = task.definition
    try:
        definition.parameters.unbind(definition.codec.decode(payload, content_type, definition.hints))
    except InvalidRequest as error:
        # Drop the guess about the cause, which is meant for workers.
        message = error.message.partition(": the task was submitted by")[0]
        raise typer.BadParameter(message, param_hint="--payload") from error
    return str(task.queue)
