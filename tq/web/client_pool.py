"""A pool of broker clients, with one client for each caller's API key and a second one for long polls.

Every request reaches the brokers with the caller's own key, so the web server makes no authorization decisions. Idle
clients are closed whenever a new one is needed. If the pool is full, the least recently used idle client is closed.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import anyio
import anyio.abc
import attrs

from tq.client.async_client import AsyncClient
from tq.errors import Backpressure, Unauthenticated
from tq.system import Clock

CLIENTS_MAX = 200
IDLE_S = 120.0
CACHE_TTL_S = 1.0

ClientFactory = Callable[[str | None, str], AsyncClient]
"""Creates a client from an API key and the caller's address."""
PoolKey = tuple[str | None, str, bool]
"""The API key, the caller's address, and whether the client is for long polls."""


class ResponseCache:
    """Caches broker responses, by default for one second.

    All callers with the same API key share one cache, so ten open browsers load the brokers as much as one.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._entries: dict[str, tuple[float, Any]] = {}  # (monotonic time of the fetch, response), by name.
        self._locks: dict[str, anyio.Lock] = {}  # Held while the response with this name is being fetched.

    async def get_or_fetch[T](self, name: str, fetch: Callable[[], Awaitable[T]], ttl_s: float = CACHE_TTL_S) -> T:
        """Return the cached value for ``name``, or fetch it. Concurrent callers share a single fetch."""
        async with self._locks.setdefault(name, anyio.Lock()):
            entry = self._entries.get(name)
            if entry is None or self._clock.monotonic_s() - entry[0] >= ttl_s:
                entry = self._entries[name] = (self._clock.monotonic_s(), await fetch())
            value: T = entry[1]
            return value

    def clear(self) -> None:
        """Discard all values after a write, so that the caller sees its own change."""
        self._entries.clear()


@attrs.define(eq=False)
class PooledClient:
    """A client in the pool. ``opened`` is set when it is ready for use, and setting ``closing`` closes it."""

    client: AsyncClient
    cache: ResponseCache
    last_used_s: float
    borrowers: int = 0
    opened: anyio.Event = attrs.field(factory=anyio.Event)
    closing: anyio.Event = attrs.field(factory=anyio.Event)


class ClientPool:
    """The web server's broker clients, which are reused across requests with the same API key and address."""

    def __init__(self, create_client: ClientFactory, clock: Clock, tasks: anyio.abc.TaskGroup) -> None:
        self._create_client = create_client
        self._clock = clock
        # Runs one background task for each client, which keeps that client open.
        self._tasks = tasks
        self._entries: dict[PoolKey, PooledClient] = {}

    @asynccontextmanager
    async def borrow(
        self, key: str | None, address: str = "", *, long_poll: bool = False
    ) -> AsyncIterator[PooledClient]:
        """Lend a broker client for an API key for the duration of the block, creating the client if necessary.

        The brokers record the caller's ``address`` in the audit log. ``long_poll`` selects a separate client for
        requests that wait, so that they do not block quick ones. All clients with the same key share one response
        cache.

        Raises:
            InvalidRequest: ``key`` is not a well-formed API key.
            Backpressure: The pool is full, and all of its clients are in use.
        """
        pool_key = (key, address, long_poll)
        entry = self._entries.get(pool_key)
        if entry is None:
            self._evict_idle()
            cache = next(
                (other.cache for (other_key, _address, _long_poll), other in self._entries.items() if other_key == key),
                None,
            )
            entry = self._entries[pool_key] = PooledClient(
                self._create_client(key, address), cache or ResponseCache(self._clock), self._clock.monotonic_s()
            )
            self._tasks.start_soon(self._hold_open, entry)
        entry.borrowers += 1
        try:
            await entry.opened.wait()
            yield entry
        except Unauthenticated as error:
            self._evict(pool_key, entry)  # The key is missing, unknown, expired or revoked.
            if key is None:  # The broker's advice is for Python clients.
                raise Unauthenticated(
                    "this cluster requires an API key. Send the header `Authorization: Bearer tq_...`",
                    detail=error.detail,
                ) from error
            raise
        finally:
            entry.borrowers -= 1
            entry.last_used_s = self._clock.monotonic_s()

    async def _hold_open(self, entry: PooledClient) -> None:
        async with entry.client:
            entry.opened.set()
            await entry.closing.wait()

    def _evict_idle(self) -> None:
        """Close idle clients that expired or exceed the capacity. Raises Backpressure if the pool stays full."""
        now_s = self._clock.monotonic_s()
        idle = [(pool_key, entry) for pool_key, entry in self._entries.items() if not entry.borrowers]
        for pool_key, entry in sorted(idle, key=lambda item: item[1].last_used_s):
            if len(self._entries) >= CLIENTS_MAX or now_s - entry.last_used_s > IDLE_S:
                self._evict(pool_key, entry)
        if len(self._entries) >= CLIENTS_MAX:
            raise Backpressure(
                f"this web server is busy: all {CLIENTS_MAX} of its broker connections are in use by other callers. "
                "Retry in a moment",
                retry_after=1,
            )

    def _evict(self, pool_key: PoolKey, entry: PooledClient) -> None:
        """Remove a client from the pool, unless it was already replaced, and have its background task close it."""
        if self._entries.get(pool_key) is entry:
            del self._entries[pool_key]
            entry.closing.set()
