"""What a program says of its tasks, for a submit from the shell: ``tq submit --app MODULE[:APP]``."""

from __future__ import annotations

import typer

from tq.cli.options import app_path
from tq.errors import InvalidRequest
from tq.util.suggest import find_closest


def validate_submission(app: str, type: str, payload: bytes, content_type: str) -> str:
    """The queue that the task is declared with.

    Raises:
        ConfigError: no such module or app. BadParameter: it has no such task, or the
            task cannot be called with this payload.
    """
    from tq.worker.lifecycle import import_errors

    found = import_errors.load_or_explain(app_path.resolve_app_path(app)).app
    tasks = getattr(found, "tasks", None)
    if tasks is None:
        raise typer.BadParameter(f"{app} does not define a tq.App", param_hint="--app")
    if type not in tasks:
        near = [name for name in tasks if name.endswith(f".{type}")] or find_closest(type, tasks)
        hint = f"Did you mean {near[0]}?" if near else f"Its tasks are: {', '.join(sorted(tasks))}"
        raise typer.BadParameter(f"{app} has no task {type!r}. {hint}", param_hint="--type")
    task = tasks[type]
    definition = task.definition
    try:
        definition.parameters.unbind(definition.codec.decode(payload, content_type, definition.hints))
    except InvalidRequest as error:
        wrong = error.message.partition(": the task was submitted by")[0]  # what a worker has to guess
        raise typer.BadParameter(wrong, param_hint="--payload") from error
    return str(task.queue)
