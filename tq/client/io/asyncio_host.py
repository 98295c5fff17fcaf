"""What keeps an asynchronous client on asyncio: a task of its own, so that the client may be left by another task than
has entered it. Fixtures of pytest-asyncio and hooks of web servers do that. Trio has no such tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Self

import anyio


class AsyncioHost:
    """Plays a task group of anyio that has one task."""

    async def __aenter__(self) -> Self:
        return self

    async def start(self, function: Callable[..., Any]) -> None:
        begun = asyncio.Event()
        self._task = asyncio.create_task(self._run(function, begun))
        try:
            await begun.wait()
        except asyncio.CancelledError:
            self._task.cancel()
            raise

    async def _run(self, function: Callable[..., Any], begun: asyncio.Event) -> None:
        try:
            async with anyio.create_task_group() as group:
                await group.start(function)
                begun.set()
        finally:
            begun.set()

    async def __aexit__(self, *_error: object) -> None:
        await self._task
