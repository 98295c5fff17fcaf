"""Reads through a reusable buffer, so that the heap of a long-lived process does not fragment.

``socket.recv`` allocates the requested size, and then shrinks the block to the few bytes that arrived. glibc reuses
that small block for long-lived objects, so the free space behind it stays too small for the next read, and the heap
grows instead.

Each thread has its own buffer. Code that a signal handler can reenter, such as the client's fast path, must not use it.
"""

import threading
from collections.abc import Callable
from typing import Final

from tq import limits


class _ThreadBuffer(threading.local):
    def __init__(self) -> None:
        self.view = memoryview(bytearray(limits.SOCKET_READ_BYTES))


_BUFFER: Final = _ThreadBuffer()


def read_bytes(read_into: Callable[[memoryview], int], size: int) -> bytes:
    """Return up to ``size`` bytes from a function such as ``socket.recv_into``."""
    view = _BUFFER.view
    return view[: read_into(view[:size])].tobytes()
