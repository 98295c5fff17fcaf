"""The connections to the brokers: one for each caller with the key that he shows, and one more for what waits.

So the brokers judge each caller by its own key, and nothing is decided here. When a new one is made, those that nobody
has used for a while are closed; at the bound, the one that was idle longest has to go.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, TypeVar

import anyio
import anyio.abc
import attrs

from tq.client.async_client import AsyncClient
from tq.errors import Backpressure, Unauthenticated
from tq.system import Clock

CLIENTS_MAX = 200
IDLE_S = 120.0
RECENT_S = 1.0
T = TypeVar("T")

New = Callable[[str | None, str], AsyncClient]
"""Of a key, and the address of who shows it."""
Name = tuple[str | None, str, bool]
"""The key, the address of who shows it, and whether it is for what waits."""


class Recent:
    """What was found out within the last second. All who look at the same time with one key share it, so ten
    browsers cost the brokers as much as one."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._found: dict[str, tuple[float, Any]] = {}
        self._asking: dict[str, anyio.Lock] = {}

    async def ask(self, name: str, ask: Callable[[], Awaitable[T]]) -> T:
        async with self._asking.setdefault(name, anyio.Lock()):
            found = self._found.get(name)
            if found is None or self._clock.monotonic_s() - found[0] >= RECENT_S:
                found = self._found[name] = (self._clock.monotonic_s(), await ask())
            kept: T = found[1]
            return kept

    def forget(self) -> None:
        """Something was changed: whoever did that wants to see it."""
        self._found.clear()


@attrs.define(eq=False)
class Kept:
    client: AsyncClient
    recent: Recent
    used_s: float
    users: int = 0
    is_open: anyio.Event = attrs.field(factory=anyio.Event)
    over: anyio.Event = attrs.field(factory=anyio.Event)


class Clients:
    def __init__(self, new: New, clock: Clock, tasks: anyio.abc.TaskGroup) -> None:
        self._new = new
        self._clock = clock
        self._tasks = tasks
        self._kept: dict[Name, Kept] = {}

    @asynccontextmanager
    async def of(self, key: str | None, address: str = "", *, waits: bool = False) -> AsyncIterator[Kept]:
        """For the block. address: of the caller, so that the brokers can tell who changed what. Raises InvalidRequest:
        that is no key; Backpressure: too many are in use."""
        name = (key, address, waits)
        kept = self._kept.get(name)
        if kept is None:
            self._make_room()
            recent = next((one.recent for other, one in self._kept.items() if other[0] == key), None)
            kept = self._kept[name] = Kept(
                self._new(key, address), recent or Recent(self._clock), self._clock.monotonic_s()
            )
            self._tasks.start_soon(self._keep, kept)
        kept.users += 1
        try:
            await kept.is_open.wait()
            yield kept
        except Unauthenticated:
            self._drop(name, kept)  # its key has ended, or never was one
            raise
        finally:
            kept.users -= 1
            kept.used_s = self._clock.monotonic_s()

    async def _keep(self, kept: Kept) -> None:
        async with kept.client:
            kept.is_open.set()
            await kept.over.wait()

    def _make_room(self) -> None:
        now_s = self._clock.monotonic_s()
        idle = [(name, kept) for name, kept in self._kept.items() if not kept.users]
        for name, kept in sorted(idle, key=lambda item: item[1].used_s):
            if len(self._kept) >= CLIENTS_MAX or now_s - kept.used_s > IDLE_S:
                self._drop(name, kept)
        if len(self._kept) >= CLIENTS_MAX:
            raise Backpressure(
                f"this web server is busy: all {CLIENTS_MAX} of its broker connections are in use by other callers. "
                "Retry in a moment",
                retry_after=1,
            )

    def _drop(self, name: Name, kept: Kept) -> None:
        if self._kept.get(name) is kept:
            del self._kept[name]
            kept.over.set()
