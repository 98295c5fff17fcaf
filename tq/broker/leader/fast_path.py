"""A latency optimization for a single client: its request is proposed immediately, by the task that read it.

Normally, a proposal waits for the next turn of the event loop, so that concurrent requests share an entry. A client
that also caused the previous entry probably has no one to share with, and the extra turn would only add latency.
"""

from __future__ import annotations

from collections.abc import Callable

from tq.broker.core.connection import Connection
from tq.broker.core.framing import RequestHandler, receive_data
from tq.raft.node import Node


class FastPath:
    """A latency optimization that proposes a lone client's request immediately instead of waiting to batch it with
    others.
    """

    def __init__(self, node: Node, wake: Callable[[], None]) -> None:
        """``wake`` asks the driver to run a Raft turn."""
        self._node = node
        self._wake = wake
        self._is_reading = False
        self._wants_turn = False
        self._last_connection: Connection | None = None  # The last connection whose requests needed a turn.

    def request_turn(self) -> None:
        """Ask for an iteration (turn) of the Raft node's loop, because a command is waiting to be proposed.

        While ``receive_data`` is running, the request is only recorded. That method then decides whether to run the
        turn immediately or to schedule it.
        """
        if self._is_reading:
            self._wants_turn = True
        else:
            self._wake()

    def receive_data(self, broker: RequestHandler, connection: Connection, data: bytes) -> bool:
        """Handle the requests in a client's bytes, and arrange for the resulting commands to be proposed.

        Commands normally wait for the next iteration (turn) of the Raft node's loop, so that several clients share one
        log entry. If this client also caused the previous turn, it is probably the only active client, so the turn runs
        immediately.

        Returns False at the end of the stream.
        """
        self._is_reading = True
        is_same_client = False
        try:
            is_open = receive_data(broker, connection, data)
            is_same_client = connection is self._last_connection
        finally:
            self._is_reading = False
            if self._wants_turn and not is_same_client:
                self._wants_turn = False
                self._last_connection = connection
                self._wake()
        if self._wants_turn:
            self._wants_turn = False
            run_now = self._node.run_now or self._wake
            run_now()
        return is_open
