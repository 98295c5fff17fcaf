"""Runs the asynchronous client's supervisor in a standalone asyncio task.

This lets one task enter the client's ``async with`` block and another task exit it, as pytest-asyncio fixtures and the
lifecycle hooks of web servers do. trio has no standalone tasks.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Any, Self

import anyio


class AsyncioHost:
    """A substitute for an anyio task group that runs a single task."""

    async def __aenter__(self) -> Self:
        return self

    async def start(self, function: Callable[..., Any]) -> None:
        """Run ``function`` in a new asyncio task, and wait until it calls ``task_status.started()`` or fails.

        This mirrors anyio's ``TaskGroup.start``. If the wait is cancelled, the new task is cancelled too.
        """
        started = asyncio.Event()
        # With the caller's context variables, the connection's timers would count as timeouts of a durable task.
        self._task = asyncio.create_task(self._run(function, started), context=Context())
        try:
            await started.wait()
        except asyncio.CancelledError:
            self._task.cancel()
            raise

    async def _run(self, function: Callable[..., Any], started: asyncio.Event) -> None:
        """Run ``function`` to its end. Set ``started`` once it reports that it has started, or if it fails first."""
        try:
            async with anyio.create_task_group() as group:
                await group.start(function)
                started.set()
        finally:
            started.set()

    async def __aexit__(self, *_error: object) -> None:
        """Wait for the task to finish, as a task group does, and propagate any exception that it raised."""
        await self._task
