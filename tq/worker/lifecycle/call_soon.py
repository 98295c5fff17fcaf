"""Schedules functions on the worker's event loop from other threads and from signal handlers.

Trio's own ``run_sync_soon`` takes a lock. A handler's thread that is interrupted there could leave it locked, after
which no thread could reach the loop. This version has no lock: a caller appends to a deque and writes to a socket.
"""

import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

READ_BYTES: Final = 4_096


class CallSoon:
    """A function that schedules its argument on the loop. Once the loop has ended, it does nothing."""

    def __init__(self) -> None:
        self._pending: deque[Callable[[], object]] = deque()
        self._sender: socket.socket | None = None

    def start(self) -> None:
        """Run scheduled functions on the current trio loop, until that loop ends."""
        receiver, sender = socket.socketpair()
        receiver.setblocking(False)
        sender.setblocking(False)
        self._sender = sender
        trio.lowlevel.spawn_system_task(self._serve, receiver, sender)

    def __call__(self, function: Callable[[], object]) -> None:
        sender = self._sender
        if sender is None:
            return
        self._pending.append(function)
        try:
            sender.send(b"\0")
        except OSError:  # Either the socket is full of wakeups already, or the loop has just ended.
            return

    @contextmanager
    def pause_loop(self, timeout_s: float) -> Iterator[None]:
        """Keep the loop from running during the block. Call this on another thread.

        If the loop does not respond within ``timeout_s``, the block starts anyway, and the loop pauses when it can.
        """
        paused, resumed = threading.Event(), threading.Event()

        def pause() -> None:
            paused.set()
            resumed.wait()

        self(pause)
        paused.wait(timeout_s)
        try:
            yield
        finally:
            resumed.set()

    async def _serve(self, receiver: socket.socket, sender: socket.socket) -> None:
        pending = self._pending
        with receiver, sender:
            try:
                while True:
                    await trio.lowlevel.wait_readable(receiver)
                    receiver.recv(READ_BYTES)
                    # Functions that are added meanwhile have their own wakeup, so other tasks get a turn first.
                    for _ in range(len(pending)):
                        pending.popleft()()
            finally:
                self._sender = None
