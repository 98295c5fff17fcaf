"""Tests that a failed connection does not stop the listener."""

import errno
import os
import socket
from collections.abc import Iterator
from typing import Any

import pytest
import trio

from tq.raft.transport.accept_loop import accept


class Listener(socket.socket):
    """A fake listener that raises each of ``errors`` in turn, where 0 means success."""

    errors: list[int]

    def accept(self) -> tuple[socket.socket, Any]:
        if self.errors and (number := self.errors.pop(0)):
            raise OSError(number, os.strerror(number))
        return super().accept()


@pytest.fixture
def listener() -> Iterator[Listener]:
    with Listener() as listener:
        listener.errors = []
        listener.bind(("127.0.0.1", 0))
        listener.listen(100)
        listener.setblocking(False)
        yield listener


def call(listener: Listener) -> socket.socket:
    return socket.create_connection(listener.getsockname())


@pytest.mark.parametrize(
    "name", ["EPERM", "EPROTO", "ENETUNREACH", "ETIMEDOUT", "ECONNABORTED", "EMFILE", "ENOBUFS", "EAGAIN"]
)
async def test_per_connection_errors_are_skipped(listener: Listener, name: str) -> None:
    listener.errors = [getattr(errno, name)] * 3
    with call(listener) as caller, trio.fail_after(30):
        [(sock, address)] = await accept(listener)
        assert address == "{}:{}".format(*caller.getsockname())
        assert not sock.getblocking()
        sock.close()


async def test_an_error_of_the_listener_is_raised(listener: Listener) -> None:
    listener.errors = [errno.EINVAL]
    with call(listener), trio.fail_after(30), pytest.raises(OSError, match="Invalid argument"):
        await accept(listener)


async def test_pending_connections_are_accepted_up_to_limit(listener: Listener) -> None:
    callers = [call(listener) for _ in range(5)]
    with trio.fail_after(30):
        accepted = [*await accept(listener, 3), *await accept(listener, 3)]
    assert len(accepted) == 5
    for sock in [*callers, *(sock for sock, _ in accepted)]:
        sock.close()


async def test_accepted_connections_survive_descriptor_exhaustion(listener: Listener) -> None:
    listener.errors = [0, errno.EMFILE]
    with call(listener), call(listener), trio.fail_after(30):
        [(sock, _)] = await accept(listener, 10)
        sock.close()
