"""The error of a plain task that reaches a step or a durable wait, if its app's edition rejects that."""

from __future__ import annotations

from tq.verdicts import Fatal
from tq.worker.context import AttemptContext


class NotDurable(Fatal):
    """A task that is not an ``@app.durable_task`` would have begun a step history."""


def end_rejection(context: AttemptContext) -> None:
    """Raise ``NotDurable`` if the function has tried to begin a history, even if it has caught the interrupt."""
    context._rejects_history = False
    if context._has_rejected_history:
        raise NotDurable(
            f"task {context.type} cannot run a step, sleep durably or await a task, because it is not a durable task. "
            "Declare it with `@app.durable_task`, and then retry it."
        )
