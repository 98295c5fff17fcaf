"""The socket through which ``tq dev --kill`` and ``--start`` reach a running ``tq dev``: one line each way.

It is an abstract Unix socket that is named after the first broker's port. The kernel removes the name when the process
exits, so nothing is left behind. It also reports the peer's user ID, and only the same user is accepted.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio

from tq.errors import ConfigError

RESPONSE_TIMEOUT_S: Final = 45.0  # A command waits for the node to exit or become ready.
LINE_BYTES_MAX: Final = 1_000
SUCCESS_PREFIX: Final = "done "
_PEER_CREDENTIALS: Final = struct.Struct("3i")  # struct ucred: pid, uid, gid


def socket_name(port: str) -> str:
    """Return the abstract Unix socket name for this user's ``tq dev`` whose first broker listens on ``port``."""
    return f"\0tq-dev-{os.getuid()}-{port}"


async def serve(port: str, handle_command: Callable[[str], Awaitable[str]], print_line: Callable[[str], None]) -> None:
    """Serve commands until cancelled. ``handle_command`` returns a report, or raises ``ConfigError``."""
    with trio.socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        try:
            await listener.bind(socket_name(port))
        except OSError as error:  # Some systems have no abstract sockets. Everything else still works.
            print_line(f"cannot open the control socket ({error.strerror}), so `--kill` and `--start` will not work")
            return
        listener.listen(4)
        while True:
            peer, _ = await listener.accept()
            with peer, trio.move_on_after(RESPONSE_TIMEOUT_S):
                if not _is_same_user(peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)):
                    continue
                command = (await peer.recv(LINE_BYTES_MAX)).decode("utf-8", "replace").strip()
                try:
                    response = SUCCESS_PREFIX + await handle_command(command)
                except ConfigError as error:
                    response = error.message
                try:
                    await peer.send(response.encode()[:LINE_BYTES_MAX])
                except OSError:
                    pass  # The caller has disconnected.


def send_command(ports: Sequence[str], line: str) -> str:
    """Send a command to the ``tq dev`` on one of these ports, and return its report. Raises ``ConfigError``."""
    for port in ports:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.settimeout(RESPONSE_TIMEOUT_S)
            try:
                connection.connect(socket_name(port))
            except OSError:
                continue
            if not _is_same_user(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)):
                continue
            try:
                connection.sendall(line.encode())
                response = connection.recv(LINE_BYTES_MAX).decode("utf-8", "replace")
            except OSError as error:
                raise ConfigError(f"the running `tq dev` did not respond: {error.strerror or error}") from error
            if response.startswith(SUCCESS_PREFIX):
                return response.removeprefix(SUCCESS_PREFIX)
            raise ConfigError(response or "the running `tq dev` exited before it responded")
    raise ConfigError(
        "cannot find a running `tq dev` cluster. Start one with `tq dev --nodes 3`, or pass the address of its first "
        "broker in `--listen` or TQ_BROKERS."
    )


def _is_same_user(credentials: bytes) -> bool:
    """Return whether a socket's SO_PEERCRED value (pid, uid, gid) has this process's user ID."""
    return bool(_PEER_CREDENTIALS.unpack(credentials)[1] == os.getuid())
