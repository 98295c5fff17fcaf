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
    """A latency optimization that proposes a lone client's request immediately instead of batching it."""

    def __init__(self, node: Node, wake: Callable[[], None]) -> None:
        """``wake`` schedules the next iteration of the Raft node's loop, which proposes the queued commands."""
        self._node = node
        self._wake = wake
        self._is_reading = False  # ``receive_data`` is handling a client's requests.
        self._has_queued_command = False  # Those requests have queued a command, so the Raft node's loop must run.
        self._last_connection: Connection | None = None  # The last connection whose requests queued a command.

    def request_turn(self) -> None:
        """Make the Raft node's loop run soon, because a command is waiting to be proposed.

        If a client's requests are being handled right now, only set a flag. Once they are all handled, ``receive_data``
        decides whether to run the loop immediately or to schedule it.
        """
        if self._is_reading:
            self._has_queued_command = True
        else:
            self._wake()

    def receive_data(self, broker: RequestHandler, connection: Connection, data: bytes) -> bool:
        """Handle the requests in a client's bytes, and arrange for the resulting commands to be proposed.

        Commands normally wait for the next iteration (turn) of the Raft node's loop, so that several clients share one
        log entry. If this client also caused the previous turn, it is probably the only active client, so the turn runs
        immediately.

        Returns False at the end of the stream.
        """
        # While this is set, a handler that queues a command only sets ``_has_queued_command`` instead of waking the
        # loop.
        self._is_reading = True
        is_same_client = False
        try:
            is_open = receive_data(broker, connection, data)
            is_same_client = connection is self._last_connection
        finally:
            self._is_reading = False
            # Other clients are active, or a handler raised an exception. Schedule a normal turn.
            if self._has_queued_command and not is_same_client:
                self._has_queued_command = False
                self._last_connection = connection
                self._wake()
        if self._has_queued_command:
            self._has_queued_command = False
            # The same client sent commands twice in a row. Run the turn in this task, if the node supports that.
            run_now = self._node.run_now or self._wake
            run_now()
        return is_open
