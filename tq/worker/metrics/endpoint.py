"""Prepares a worker's metrics endpoint before the app is imported: its socket, its directory and its server."""

import errno
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec

from tq.errors import ConfigError
from tq.worker.metrics.directory import multiprocess_directory
lazy from tq.worker.metrics.server import MetricsServer


@contextmanager
def open_endpoint(address: str, inherited_fd: int | None = None) -> Iterator[MetricsServer]:
    """Listen on ``HOST:PORT``, and return a server that has not been started yet.

    ``inherited_fd`` is a socket on which another of the worker's processes is already listening.

    Raises:
        ConfigError: prometheus-client is missing, the address is invalid or in use, or there is no temporary directory.
    """
    if find_spec("prometheus_client") is None:
        raise ConfigError("--metrics needs prometheus-client. Run `pip install prometheus-client`")
    listener = _listen(address) if inherited_fd is None else socket.socket(fileno=os.dup(inherited_fd))
    with listener, multiprocess_directory() as directory:
        # A forked process that outlives the worker would keep the next worker from using the port.
        os.register_at_fork(after_in_child=listener.close)
        server = MetricsServer(listener, directory)  # prometheus_client reads the directory's name on import.
        try:
            yield server
        finally:
            server.stop()


def _listen(address: str) -> socket.socket:
    """Open a listening socket on ``HOST:PORT``. Port 0 selects a free port. Raises ``ConfigError``."""
    host, _, port = address.rpartition(":")
    if not host or not port.isascii() or not port.isdigit() or len(port) > 5 or int(port) > 65_535:
        raise ConfigError(f"invalid --metrics {address!r}. Use the form HOST:PORT, such as 127.0.0.1:9191")
    try:
        candidates = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
        # Prefer IPv4, so that `localhost` is reachable as 127.0.0.1.
        family, _type, _protocol, _name, location = min(candidates, key=lambda found: found[0] != socket.AF_INET)
        is_dual_stack = family == socket.AF_INET6 and socket.has_dualstack_ipv6()  # `[::]` then accepts IPv4 too.
        return socket.create_server(location, family=family, dualstack_ipv6=is_dual_stack)
    except (OSError, UnicodeError) as error:
        if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
            reason = "the address is in use. Give each worker its own port, or use port 0 for any free port"
        else:
            reason = f"{error}. Use an address of this machine, such as 127.0.0.1 or 0.0.0.0"
        raise ConfigError(f"cannot serve --metrics on {address}: {reason}") from error
