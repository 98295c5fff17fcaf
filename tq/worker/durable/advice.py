"""The log lines that recommend safer ways to write a task with steps."""

from __future__ import annotations

from tq.worker.context import Context
from tq.worker.log import get_log


def warn_shared_method(context: Context, name: str) -> None:
    get_log().warning(
        "step method is called on several objects without a key",
        id=context.id,
        type=context.type,
        step=name,
        hint="a replay that visits the objects in another order would swap their results. Use `step(key=...)`.",
    )
