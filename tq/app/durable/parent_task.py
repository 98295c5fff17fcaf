"""Performs a durable task's submissions and retries in its name (``tq/client/parent_task.py``)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from tq.app.effects import Effect
from tq.client.parent_task import FIND_ORIGIN, PARENT_TASK
from tq.worker.context import AttemptContext


def as_parent[T](context: AttemptContext | None, effect: Effect[T]) -> Effect[T]:
    """Return an effect whose submissions name the task as their parent, if the task has a step history."""
    if context is None or context.step_log is None:
        return effect
    return _with_variable(PARENT_TASK, context.id_bytes, effect)


def retrying_children[T](context: AttemptContext, effect: Effect[T]) -> Effect[T]:
    """Return an effect that retries on the task's behalf. A worker's API key suffices for the task's own children."""

    def find_origin(id: bytes) -> list[Any]:
        origin = context.ensure_step_log().waits.child_origins.find(context.id_bytes, id)
        return [context.id_bytes, context.fence, *(origin or (b"", 0))]

    return _with_variable(FIND_ORIGIN, find_origin, effect)


def _with_variable[V, T](variable: ContextVar[V], value: V, effect: Effect[T]) -> Effect[T]:
    @contextmanager
    def naming_parent() -> Iterator[None]:
        token = variable.set(value)
        try:
            yield
        finally:
            variable.reset(token)

    def run() -> T:
        with naming_parent():
            return effect.run()

    async def arun() -> T:
        with naming_parent():
            return await effect.arun()

    return Effect(run, arun)
