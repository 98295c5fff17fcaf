"""Performs a durable task's submissions in its name (``tq/client/parent_task.py``)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TypeVar

from tq.app.effects import Effect
from tq.client.parent_task import PARENT_TASK
from tq.worker.context import Context

T = TypeVar("T")


def as_parent(context: Context | None, effect: Effect[T]) -> Effect[T]:
    """Return an effect whose submissions name the task as their parent, if the task has a step history."""
    if context is None or context.step_log is None:
        return effect

    @contextmanager
    def naming_parent() -> Iterator[None]:
        token = PARENT_TASK.set(context.id_bytes)
        try:
            yield
        finally:
            PARENT_TASK.reset(token)

    def run() -> T:
        with naming_parent():
            return effect.run()

    async def arun() -> T:
        with naming_parent():
            return await effect.arun()

    return Effect(run, arun)
