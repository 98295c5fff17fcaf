"""Chooses free loopback ports, and reserves them until their servers have started.

A server takes about a second to start listening, during which another program of tq could choose the same port. Each
chosen port is therefore bound on another loopback address, which nothing else uses.
"""

import atexit
import errno
import socket
from collections import deque
from typing import Final

from tq.errors import ConfigError
from tq.system import RealRandom

HOST: Final = "127.0.0.1"
RESERVATION_HOST: Final = "127.3.7.9"
PORTS: Final = range(10_000, 32_768)
"""These lie below the kernel's ephemeral range, so no outgoing connection takes one before its server listens."""
RESERVED_MAX: Final = 100
TRIES_MAX: Final = 1_000


class PortReservations:
    """Holds the last ``RESERVED_MAX`` ports that it has chosen, until it is closed."""

    def __init__(self) -> None:
        self._sockets: deque[socket.socket] = deque()

    def close(self) -> None:
        while self._sockets:
            self._sockets.popleft().close()

    def choose(self, preferred: int | None = None) -> int:
        """Reserve and return the ``preferred`` port if it is free, or else a random one. Raises ``ConfigError``."""
        random = RealRandom()
        for number in range(TRIES_MAX):
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind((HOST, preferred if preferred and not number else PORTS[random.below(len(PORTS))]))
                except OSError:
                    continue
                port: int = probe.getsockname()[1]
            if self._reserve(port):
                return port
        raise ConfigError(f"cannot find a free port on {HOST}. Choose an address with `--listen HOST:PORT`.")

    def _reserve(self, port: int) -> bool:
        holder = socket.socket()
        try:
            holder.bind((RESERVATION_HOST, port))
        except OSError as error:
            holder.close()
            return error.errno == errno.EADDRNOTAVAIL  # macOS lacks the second address, so it gets no reservation.
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # A server may still listen on all addresses.
        self._sockets.append(holder)
        if len(self._sockets) > RESERVED_MAX:
            self._sockets.popleft().close()
        return True


_RESERVATIONS: Final = PortReservations()
atexit.register(_RESERVATIONS.close)


def find_free_ports(count: int) -> list[int]:
    """Return ``count`` distinct ports, which stay reserved for this process."""
    return [_RESERVATIONS.choose() for _ in range(count)]
