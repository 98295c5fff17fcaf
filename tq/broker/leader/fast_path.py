"""Who calls alone does not wait for others: what it asked for goes into the log at once, on the task that has read it.

A turn of the loop later, all that came with it would share an entry, and that makes many clients fast. Who asked for
the last entry, too, has nobody to share with, and the turn would be a part of its time.
"""

from __future__ import annotations

from collections.abc import Callable

from tq.broker.core.connection import Connection
from tq.broker.core.framing import RequestHandler, receive_data
from tq.raft.node import Node


class FastPath:
    def __init__(self, node: Node, wake: Callable[[], None]) -> None:
        """wake: asks the shell for a turn."""
        self._node = node
        self._wake = wake
        self._is_reading = False
        self._wants_turn = False
        self._last_connection: Connection | None = None  # whose requests were the last that wanted a turn

    def request_turn(self) -> None:
        """There is something to propose."""
        if self._is_reading:
            self._wants_turn = True
        else:
            self._wake()

    def receive_data(self, broker: RequestHandler, connection: Connection, data: bytes) -> bool:
        """``take_requests``, and perhaps a turn."""
        self._is_reading = True
        is_lone = False
        try:
            goes_on = receive_data(broker, connection, data)
            is_lone = connection is self._last_connection
        finally:
            self._is_reading = False
            if self._wants_turn and not is_lone:
                self._wants_turn = False
                self._last_connection = connection
                self._wake()
        if self._wants_turn:
            self._wants_turn = False
            run_now = self._node.run_now or self._wake
            run_now()
        return goes_on
