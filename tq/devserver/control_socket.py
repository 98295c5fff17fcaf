"""The socket through which ``tq dev --kill`` and ``--start`` reach a running ``tq dev``: one line each way.

It is a Unix socket that is named after the first broker's port, and that only the same user can use.
"""

import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from typing import Final

import trio

from tq import portability
from tq.errors import ConfigError

RESPONSE_TIMEOUT_S: Final = 45.0  # A command waits for the node to exit or become ready.
LINE_BYTES_MAX: Final = 1_000
SUCCESS_PREFIX: Final = "done "
NOT_RUNNING: Final = (
    "cannot find a running `tq dev` cluster. Start one with `tq dev --nodes 3`, or pass the address of its first "
    "broker in `--listen` or TQ_BROKERS."
)


def socket_name(port: str) -> str:
    """Return the socket address of this user's ``tq dev`` whose first broker listens on ``port``. Raises OSError."""
    return portability.private_socket_address(f"tq-dev-{port}")


async def serve(port: str, handle_command: Callable[[str], Awaitable[str]], print_line: Callable[[str], None]) -> None:
    """Serve commands until cancelled. ``handle_command`` returns a report, or raises ``ConfigError``."""
    with trio.socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener, ExitStack() as cleanup:
        try:
            address = socket_name(port)
            portability.remove_socket_file(address)  # A killed `tq dev` may have left it behind.
            await listener.bind(address)
        except OSError as error:  # Everything else still works.
            print_line(f"cannot open the control socket ({error.strerror}), so `--kill` and `--start` will not work")
            return
        cleanup.callback(portability.remove_socket_file, address)
        listener.listen(4)
        while True:
            peer, _ = await listener.accept()
            with peer, trio.move_on_after(RESPONSE_TIMEOUT_S):
                if not portability.is_peer_same_user(peer.getsockopt):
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


def send_command(ports: Sequence[str], line: str, *, if_absent: str = NOT_RUNNING) -> str:
    """Send a command to the ``tq dev`` on one of these ports, and return its report. Raises ``ConfigError``."""
    for port in ports:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.settimeout(RESPONSE_TIMEOUT_S)
            try:
                connection.connect(socket_name(port))
            except OSError:
                continue
            if not portability.is_peer_same_user(connection.getsockopt):
                continue
            try:
                connection.sendall(line.encode())
                response = connection.recv(LINE_BYTES_MAX).decode("utf-8", "replace")
            except OSError as error:
                raise ConfigError(f"the running `tq dev` did not respond: {error.strerror or error}") from error
            if response.startswith(SUCCESS_PREFIX):
                return response.removeprefix(SUCCESS_PREFIX)
            raise ConfigError(response or "the running `tq dev` exited before it responded")
    raise ConfigError(if_absent)
