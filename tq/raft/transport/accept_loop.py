"""Connections out of a listening socket, whatever becomes of some of them.

A connection can be gone, or forbidden by a firewall, before it is accepted, and Linux tells of errors of its network
here, too: that concerns this connection alone. Without descriptors the others in the backlog wait until there are some.
Any other error is one of the listener itself, and is raised.
"""

from __future__ import annotations

import errno
import socket
from typing import Final

import trio

RESOURCE_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
RESOURCE_RETRY_S: Final = 0.1
CONNECTION_ERRNOS: Final = frozenset({
    errno.ECONNABORTED, errno.ECONNRESET, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH,
    errno.ENONET, errno.ENOPROTOOPT, errno.ENOSR, errno.EOPNOTSUPP, errno.EPERM, errno.EPROTO, errno.EPROTONOSUPPORT,
    errno.ESOCKTNOSUPPORT, errno.ETIMEDOUT,
})  # fmt: skip
"""As trio's own listener passes over them."""


async def accept(listener: socket.socket, count_max: int = 1) -> list[tuple[socket.socket, str]]:
    """Wait for connections; at least one and at most ``count_max``, non-blocking, each with the address of its peer;
    that is empty where they come by the file system.

    ``listener`` does not block. Nothing is lost when this is cancelled.
    """
    found: list[tuple[socket.socket, str]] = []
    while not found:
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
                if not found:
                    await trio.sleep(RESOURCE_RETRY_S)
                break
            sock.setblocking(False)
            found.append((sock, f"{address[0]}:{address[1]}" if address else ""))
    return found
