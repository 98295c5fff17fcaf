"""Accepts connections from a listening socket, and tolerates errors that affect only one of them.

A connection can be reset or blocked by a firewall before it is accepted, and Linux also reports its network errors from
``accept``. Such a connection is skipped. When the process runs out of file descriptors, the backlog waits. Any other
error belongs to the listener and is raised.
"""

import errno
import socket
from typing import Final

import trio

from tq import portability

RESOURCE_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
RESOURCE_RETRY_S: Final = 0.1
CONNECTION_ERRNOS: Final = frozenset(
    {
        errno.ECONNABORTED,
        errno.ECONNRESET,
        errno.EHOSTDOWN,
        errno.EHOSTUNREACH,
        errno.ENETDOWN,
        errno.ENETUNREACH,
        errno.ENOPROTOOPT,
        errno.ENOSR,
        errno.EOPNOTSUPP,
        errno.EPERM,
        errno.EPROTO,
        errno.EPROTONOSUPPORT,
        errno.ESOCKTNOSUPPORT,
        errno.ETIMEDOUT,
        *portability.NO_NETWORK_ERRNOS,
    }
)
"""The errors that affect only one connection. trio's own listener ignores the same ones."""


async def accept(listener: socket.socket, count_max: int = 1) -> list[tuple[socket.socket, str]]:
    """Wait for 1 to ``count_max`` connections, and return each non-blocking socket with its peer's address.

    The address is empty for a Unix socket. ``listener`` must be non-blocking. Cancellation loses no connection.
    """
    connections: list[tuple[socket.socket, str]] = []
    while not connections:
        await trio.lowlevel.wait_readable(listener)
        for _ in range(count_max):
            try:
                sock, address = listener.accept()
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno in CONNECTION_ERRNOS:
                    continue
                if error.errno not in RESOURCE_ERRNOS:
                    raise
                # The process is out of resources such as file descriptors. Return any accepted connections, or pause
                # before retrying.
                if not connections:
                    await trio.sleep(RESOURCE_RETRY_S)
                break
            sock.setblocking(False)
            connections.append((sock, f"{address[0]}:{address[1]}" if address else ""))
    return connections
