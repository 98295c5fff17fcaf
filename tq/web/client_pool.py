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
CACHE_TTL_S = 1.0
T = TypeVar("T")

ClientFactory = Callable[[str | None, str], AsyncClient]
"""Of a key, and the address of who shows it."""
PoolKey = tuple[str | None, str, bool]
"""The key, the address of who shows it, and whether it is for what waits."""


class ResponseCache:
    """What was found out within the last second. All who look at the same time with one key share it, so ten
    browsers cost the brokers as much as one."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._entries: dict[str, tuple[float, Any]] = {}
        self._locks: dict[str, anyio.Lock] = {}

    async def get_or_fetch(self, name: str, ask: Callable[[], Awaitable[T]]) -> T:
        async with self._locks.setdefault(name, anyio.Lock()):
            found = self._entries.get(name)
            if found is None or self._clock.monotonic_s() - found[0] >= CACHE_TTL_S:
                found = self._entries[name] = (self._clock.monotonic_s(), await ask())
            kept: T = found[1]
            return kept

    def clear(self) -> None:
        """Something was changed: whoever did that wants to see it."""
        self._entries.clear()


@attrs.define(eq=False)
class PooledClient:
    client: AsyncClient
    cache: ResponseCache
    last_used_s: float
    borrowers: int = 0
    opened: anyio.Event = attrs.field(factory=anyio.Event)
    closing: anyio.Event = attrs.field(factory=anyio.Event)


class ClientPool:
    def __init__(self, new: ClientFactory, clock: Clock, tasks: anyio.abc.TaskGroup) -> None:
        self._create_client = new
        self._clock = clock
        self._tasks = tasks
        self._entries: dict[PoolKey, PooledClient] = {}

    @asynccontextmanager
    async def borrow(
        self, key: str | None, address: str = "", *, long_poll: bool = False
    ) -> AsyncIterator[PooledClient]:
        """For the block. address: of the caller, so that the brokers can tell who changed what. Raises InvalidRequest:
        that is no key; Backpressure: too many are in use."""
        name = (key, address, long_poll)
        kept = self._entries.get(name)
        if kept is None:
            self._evict_idle()
            recent = next((one.cache for other, one in self._entries.items() if other[0] == key), None)
            kept = self._entries[name] = PooledClient(
                self._create_client(key, address), recent or ResponseCache(self._clock), self._clock.monotonic_s()
            )
            self._tasks.start_soon(self._hold_open, kept)
        kept.borrowers += 1
        try:
            await kept.opened.wait()
            yield kept
        except Unauthenticated:
            self._evict(name, kept)  # its key has ended, or never was one
            raise
        finally:
            kept.borrowers -= 1
            kept.last_used_s = self._clock.monotonic_s()

    async def _hold_open(self, kept: PooledClient) -> None:
        async with kept.client:
            kept.opened.set()
            await kept.closing.wait()

    def _evict_idle(self) -> None:
        now_s = self._clock.monotonic_s()
        idle = [(name, kept) for name, kept in self._entries.items() if not kept.borrowers]
        for name, kept in sorted(idle, key=lambda item: item[1].last_used_s):
            if len(self._entries) >= CLIENTS_MAX or now_s - kept.last_used_s > IDLE_S:
                self._evict(name, kept)
        if len(self._entries) >= CLIENTS_MAX:
            raise Backpressure(
                f"this web server is busy: all {CLIENTS_MAX} of its broker connections are in use by other callers. "
                "Retry in a moment",
                retry_after=1,
            )

    def _evict(self, name: PoolKey, kept: PooledClient) -> None:
        if self._entries.get(name) is kept:
            del self._entries[name]
            kept.closing.set()
