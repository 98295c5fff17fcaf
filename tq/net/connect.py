"""Connecting to a broker: one address of its name after the other, then TLS, until HELLO
can be said. It waits for nothing itself.

Theory. ``dialing`` is a generator: it yields what is to be waited for, and is sent the sockets that are ready. Threads
wait by ``wait_here``, event loops by ``wait_for``.

The addresses of a name are tried 250 ms apart, of both families in turn, and the first that answers is taken (RFC
8305). So one that nobody answers at costs little.
"""

from __future__ import annotations

import errno
import math
import os
import select
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from typing import Any, Final, NamedTuple

from tq.errors import TqError
from tq.net.options import ConnectionOptions
from tq.protocol.addresses import UNIX, Address
from tq.system import RealClock

ATTEMPT_DELAY_MS: Final = 250


class Wait(NamedTuple):
    """Until one of these can be read or written, or for so long; None: without end."""

    reading: Sequence[socket.socket]
    writing: Sequence[socket.socket]
    timeout_ms: int | None = None


class ConnectedSocket(NamedTuple):
    """A socket that does not block, and what HELLO says of us there."""

    socket: socket.socket
    auth: list[str] | None


ConnectSteps = Generator[Wait, list[socket.socket], ConnectedSocket]
AddressInfo = tuple[Any, ...]
"""As ``getaddrinfo`` has them."""


def resolve(address: Address) -> list[AddressInfo]:
    """Where its name leads to, looked up now. Raises OSError."""
    if near := resolve_unix(address):
        return near
    try:
        return socket.getaddrinfo(*address, type=socket.SOCK_STREAM)
    except UnicodeError as error:
        raise OSError(f"{address[0]} is not a valid host name") from error


def resolve_unix(address: Address) -> list[AddressInfo]:
    """Of a socket in the file system; of others none."""
    if not address[0].startswith(UNIX):
        return []
    return [(socket.AF_UNIX, socket.SOCK_STREAM, 0, "", address[0].removeprefix(UNIX))]


def connect_steps(access: ConnectionOptions, address: Address, found: Sequence[AddressInfo]) -> ConnectSteps:
    """found: the ``places`` of the address.

    Raises:
        OSError: it may go better next time. ConfigError: not before somebody changes something.
    """
    try:
        auth = access.read_auth()
    except TqError as error:  # it was good before; somebody is about to change it
        raise OSError(error.message) from error
    sock = yield from _connect_first(found)
    if sock.family == socket.AF_UNIX:
        return ConnectedSocket(sock, auth)  # nobody is between
    try:
        if access.tls is not None:
            sock = access.tls.wrap(sock, address)
            yield from _handshake(sock, address)
        elif auth is not None:
            access.check_plaintext_allowed(sock, address)
    except BaseException:
        sock.close()
        raise
    return ConnectedSocket(sock, auth)


def _connect_first(found: Sequence[AddressInfo]) -> Generator[Wait, list[socket.socket], socket.socket]:
    left = _interleave_families(found)
    trying: list[socket.socket] = []
    failed = OSError("the host name resolves to no address")
    try:
        while left or trying:
            if left:
                try:
                    trying.append(_start_connect(left.pop(0)))
                except OSError as error:
                    failed = error
                    continue
            for sock in (yield Wait((), tuple(trying), ATTEMPT_DELAY_MS if left else None)):
                trying.remove(sock)
                code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if code == 0:
                    return sock
                sock.close()
                failed = OSError(code, os.strerror(code))
    finally:
        for sock in trying:
            sock.close()
    raise failed


def _start_connect(place: AddressInfo) -> socket.socket:
    """Raises OSError: it failed at once."""
    family, kind, protocol, _name, where = place
    sock = socket.socket(family, kind, protocol)
    sock.setblocking(False)
    if family != socket.AF_UNIX:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    code = sock.connect_ex(where)
    if code not in (0, errno.EINPROGRESS):
        sock.close()
        raise OSError(code, os.strerror(code))
    return sock


def _interleave_families(found: Sequence[AddressInfo]) -> list[AddressInfo]:
    """The first of each family, then the second."""
    seen: Counter[int] = Counter()
    ranked = []
    for place in found:
        ranked.append((seen[place[0]], place))
        seen[place[0]] += 1
    return [place for _rank, place in sorted(ranked, key=lambda pair: pair[0])]


def _handshake(sock: Any, address: Address) -> Generator[Wait, list[socket.socket], None]:
    import ssl

    from tq.net.tls import translate_handshake_error

    while True:
        try:
            sock.do_handshake()
        except ssl.SSLWantReadError:
            yield Wait((sock,), ())
        except ssl.SSLWantWriteError:
            yield Wait((), (sock,))
        except ssl.SSLError as error:
            rest = b""
            with suppress(OSError):
                rest = socket.socket.recv(sock, 3, socket.MSG_PEEK)
            raise translate_handshake_error(error, address, rest) from error
        else:
            return


def run_blocking(
    steps: ConnectSteps, within_ms: int, interrupt: tuple[int, Callable[[], bool]] | None = None
) -> ConnectedSocket:
    """On a thread. ear: a descriptor that may be readable meanwhile, and what to call then; True: give up.

    Raises:
        TimeoutError: there is no connection, and the time is over. And what ``dialing`` raises.
    """
    clock = RealClock()  # that of the kernel, which waits
    until_ms = clock.monotonic_ms() + within_ms
    try:
        wait = next(steps)
        while True:
            left_ms = until_ms - clock.monotonic_ms()
            if left_ms <= 0:
                raise TimeoutError(f"connection timed out after {within_ms} ms")
            poll = select.poll()
            for sock in wait.reading:
                poll.register(sock, select.POLLIN)
            for sock in wait.writing:
                poll.register(sock, select.POLLOUT)
            if interrupt is not None:
                poll.register(interrupt[0], select.POLLIN)
            descriptors = [
                descriptor
                for descriptor, _ in poll.poll(left_ms if wait.timeout_ms is None else min(left_ms, wait.timeout_ms))
            ]
            if interrupt is not None and interrupt[0] in descriptors:
                if interrupt[1]():
                    raise TimeoutError("the connection attempt was cancelled")
                if len(descriptors) == 1:
                    continue
            wait = steps.send([sock for sock in (*wait.reading, *wait.writing) if sock.fileno() in descriptors])
    except StopIteration as done:
        way: ConnectedSocket = done.value
        return way
    finally:
        steps.close()


class EventLoop(NamedTuple):
    """What trio and anyio have both."""

    group: Callable[[], AbstractAsyncContextManager[Any]]
    move_on_after: Callable[[float], AbstractContextManager[Any]]
    wait_readable: Callable[[socket.socket], Awaitable[None]]
    wait_writable: Callable[[socket.socket], Awaitable[None]]


async def run_async(steps: ConnectSteps, loop: EventLoop) -> ConnectedSocket:
    """Awaits it."""
    try:
        wait = next(steps)
        while True:
            wait = steps.send(await _wait_ready(wait, loop))
    except StopIteration as done:
        way: ConnectedSocket = done.value
        return way
    finally:
        steps.close()


async def _wait_ready(wait: Wait, loop: EventLoop) -> list[socket.socket]:
    ready: list[socket.socket] = []

    async def one(waits: Callable[[socket.socket], Awaitable[None]], sock: socket.socket) -> None:
        await waits(sock)
        ready.append(sock)
        group.cancel_scope.cancel()

    with loop.move_on_after(math.inf if wait.timeout_ms is None else wait.timeout_ms / 1000):
        async with loop.group() as group:
            for sock in wait.reading:
                group.start_soon(one, loop.wait_readable, sock)
            for sock in wait.writing:
                group.start_soon(one, loop.wait_writable, sock)
    return ready


def describe_error(error: OSError) -> str:
    return error.strerror or str(error) or type(error).__name__
