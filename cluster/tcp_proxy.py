"""A TCP proxy that injects network faults between the nodes of a local cluster.

A route carries the connections that one node opens to another. The source node uses the proxy's port as its peer's
address, so each direction can fail independently. A cut route forwards neither bytes nor connection closes, as if
packets were dropped: connections stay open, new ones are accepted and stall, and traffic resumes when the route is
healed. A route can also have its connections reset or its traffic delayed.

The proxy runs its own event loop in a background thread. All methods are thread-safe.
"""

import socket
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Self

import attrs
import trio

READ_BYTES = 256 * 1024
CHUNKS_IN_FLIGHT_MAX = 256  # beyond this, the sender gets backpressure
START_SECONDS_MAX = 10.0

Address = tuple[str, int]


@attrs.define(eq=False)
class Route:
    target: Address
    delay_s: float = 0.0
    healed: trio.Event | None = None  # exists while the route is cut, and is set when it heals
    scopes: set[trio.CancelScope] = attrs.field(factory=set)

    async def wait_until_open(self) -> None:
        """Wait for as long as this route is cut by a simulated partition. The ``healed`` event exists only then."""
        while self.healed is not None:
            await self.healed.wait()


class TcpProxy:
    """A set of proxied routes, each identified by (source, target). Use it as a context manager."""

    def __init__(self) -> None:
        self._routes: dict[tuple[str, str], Route] = {}
        self._started = threading.Event()
        self._thread = threading.Thread(target=trio.run, args=(self._run,), name="tcp-proxy", daemon=True)
        self._thread.start()
        if not self._started.wait(START_SECONDS_MAX):
            raise RuntimeError("the proxy thread did not start")

    def add(self, source: str, target: str, address: str) -> str:
        """Add a route to ``address`` and return the address that ``source`` should connect to."""
        host, _, port = address.rpartition(":")
        listener = socket.create_server((host, 0), backlog=64)
        route = self._routes[source, target] = Route((host, int(port)))
        self._run_in_loop(lambda: self._nursery.start_soon(self._listen, route, listener))
        return f"{host}:{listener.getsockname()[1]}"

    # ---- faults ------------------------------------------------------------------------------------

    def cut(self, source: str, target: str) -> None:
        """Stop forwarding on the connections that ``source`` opens to ``target``. They stay open, as if packets were
        dropped.
        """

        def do() -> None:
            route = self._routes[source, target]
            # A route counts as cut while it has a `healed` event. Forwarding waits until `heal` sets that event.
            if route.healed is None:
                route.healed = trio.Event()

        self._run_in_loop(do)

    def heal(self, source: str, target: str) -> None:
        """Resume forwarding without delay, including any buffered traffic."""

        def do() -> None:
            route = self._routes[source, target]
            route.delay_s = 0.0
            if route.healed is not None:
                route.healed.set()
                route.healed = None

        self._run_in_loop(do)

    def slow(self, source: str, target: str, delay_s: float) -> None:
        """Delay all traffic that is sent from now on."""

        def do() -> None:
            self._routes[source, target].delay_s = delay_s

        self._run_in_loop(do)

    def reset_connections(self, source: str, target: str) -> None:
        """Close the existing connections that ``source`` has opened to ``target``."""

        def do() -> None:
            # Each open connection is served inside one of these cancel scopes.
            for scope in self._routes[source, target].scopes:
                scope.cancel()

        self._run_in_loop(do)

    def routes_of(self, node: str, *, out: bool = True, into: bool = True) -> list[tuple[str, str]]:
        """Return the routes from and to a node."""
        return [pair for pair in self._routes if (out and pair[0] == node) or (into and pair[1] == node)]

    def isolate(self, node: str, *, out: bool = True, into: bool = True) -> None:
        """Partition a node from all others. If only its outbound routes are cut, it still receives traffic."""
        for source, target in self.routes_of(node, out=out, into=into):
            self.cut(source, target)

    def rejoin(self, node: str) -> None:
        """Restore all routes from and to a partitioned node."""
        for source, target in self.routes_of(node):
            self.heal(source, target)

    def heal_all(self) -> None:
        for source, target in self._routes:
            self.heal(source, target)

    def close(self) -> None:
        if self._thread.is_alive():
            self._run_in_loop(self._nursery.cancel_scope.cancel)
            self._thread.join(START_SECONDS_MAX)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # ---- the event loop ----------------------------------------------------------------------------

    def _run_in_loop(self, action: Callable[[], object]) -> None:
        """Run ``action`` on the proxy's event loop thread, and wait for it to finish."""
        trio.from_thread.run_sync(action, trio_token=self._token)

    async def _run(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as self._nursery:
            self._started.set()
            await trio.sleep_forever()

    async def _listen(self, route: Route, listener: socket.socket) -> None:
        listener.setblocking(False)
        sockets = trio.SocketListener(trio.socket.from_stdlib_socket(listener))
        async with sockets:
            while True:
                self._nursery.start_soon(self._forward, route, await sockets.accept())

    async def _forward(self, route: Route, near: trio.SocketStream) -> None:
        """Connect to the route's target, and copy data between it and the accepted connection ``near`` until one
        closes.
        """
        with trio.CancelScope() as scope:
            # `reset_connections` closes this connection by cancelling the scope.
            route.scopes.add(scope)
            try:
                async with near:
                    # During a simulated partition, the connection to the target is delayed too.
                    await route.wait_until_open()
                    async with await trio.open_tcp_stream(*route.target) as upstream, trio.open_nursery() as nursery:
                        nursery.start_soon(_pump, route, near, upstream, nursery.cancel_scope)
                        nursery.start_soon(_pump, route, upstream, near, nursery.cancel_scope)
            except* OSError, trio.BrokenResourceError, trio.ClosedResourceError:
                pass  # one side has closed, so the other is closed too
            finally:
                route.scopes.discard(scope)


async def _pump(route: Route, source: trio.SocketStream, sink: trio.SocketStream, over: trio.CancelScope) -> None:
    """Copy data from ``source`` to ``sink``, applying the route's injected delay, and pausing while the route is
    partitioned.

    This handles one direction of a proxied connection. When ``source`` closes, the cancel scope ``over`` is cancelled,
    which closes both directions. During a partition, the close is held back just like the data.
    """
    put, take = trio.open_memory_channel[tuple[float, bytes | bytearray]](CHUNKS_IN_FLIGHT_MAX)

    async def read() -> None:
        """Queue each received chunk together with the time at which it may be forwarded."""
        async with put:
            try:
                while data := await source.receive_some(READ_BYTES):
                    await put.send((trio.current_time() + route.delay_s, data))
            except trio.BrokenResourceError:
                return  # a reset is forwarded like a close, with the same delay

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        # Forward each chunk when its delay has passed and the route is not partitioned.
        async for due, data in take:
            if due > trio.current_time():
                await trio.sleep_until(due)
            await route.wait_until_open()
            await sink.send_all(data)
        await route.wait_until_open()
    over.cancel()
