"""How ``tq dev --kill`` and ``--start`` reach the ``tq dev`` that runs: one line there, one line back.

It listens at an abstract Unix socket that is named after the port of its first broker. The kernel forgets the name with
the process, so nothing can be left behind, and tells who asks: only the same user is heard.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio

from tq.errors import ConfigError

RESPONSE_TIMEOUT_S: Final = 45.0  # a node that is killed or started is waited for
LINE_BYTES_MAX: Final = 1_000
SUCCESS_PREFIX: Final = "done "
_PEER_CREDENTIALS: Final = struct.Struct("3i")  # struct ucred: pid, uid, gid


def socket_name(port: str) -> str:
    return f"\0tq-dev-{os.getuid()}-{port}"


async def serve(port: str, act: Callable[[str], Awaitable[str]], say: Callable[[str], None]) -> None:
    """Until cancelled. act: does what a line asks for, and says what was done; raises ConfigError if it cannot."""
    with trio.socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        try:
            await listener.bind(socket_name(port))
        except OSError as error:  # not on this system; all else works without it
            say(f"cannot open the control socket ({error.strerror}), so `--kill` and `--start` will not work")
            return
        listener.listen(4)
        while True:
            peer, _ = await listener.accept()
            with peer, trio.move_on_after(RESPONSE_TIMEOUT_S):
                if not _is_same_user(peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)):
                    continue
                asked = (await peer.recv(LINE_BYTES_MAX)).decode("utf-8", "replace").strip()
                try:
                    answer = SUCCESS_PREFIX + await act(asked)
                except ConfigError as error:
                    answer = error.message
                try:
                    await peer.send(answer.encode()[:LINE_BYTES_MAX])
                except OSError:
                    pass  # who asked has gone


def send_command(ports: Sequence[str], line: str) -> str:
    """What the ``tq dev`` with one of these ports has done. Raises ConfigError: it refuses, or there is none."""
    for port in ports:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as asker:
            asker.settimeout(RESPONSE_TIMEOUT_S)
            try:
                asker.connect(socket_name(port))
            except OSError:
                continue
            if not _is_same_user(asker.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)):
                continue
            try:
                asker.sendall(line.encode())
                answer = asker.recv(LINE_BYTES_MAX).decode("utf-8", "replace")
            except OSError as error:
                raise ConfigError(f"the running `tq dev` did not respond: {error.strerror or error}") from error
            if answer.startswith(SUCCESS_PREFIX):
                return answer.removeprefix(SUCCESS_PREFIX)
            raise ConfigError(answer or "the running `tq dev` exited before it responded")
    raise ConfigError(
        "cannot find a running `tq dev` cluster. Start one with `tq dev --nodes 3`, or pass the address of its first "
        "broker in `--listen` or TQ_BROKERS."
    )


def _is_same_user(credentials: bytes) -> bool:
    return bool(_PEER_CREDENTIALS.unpack(credentials)[1] == os.getuid())
