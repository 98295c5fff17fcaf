"""A latency optimization: the task that has read all ready connections also proposes their commands.

Waking the Raft node's own task would cost another turn of the event loop.
"""

from collections.abc import Callable

from tq.raft.node import Node


class FastPath:
    """Runs the Raft node's loop directly after a batch of requests."""

    def __init__(self, node: Node, wake: Callable[[], None]) -> None:
        """``wake`` schedules the next iteration of the Raft node's loop, which proposes the queued commands."""
        self._node = node
        self._wake = wake
        self._is_reading = False  # ``run_batch`` is handling requests.
        self._has_queued_command = False  # Those requests have queued a command, so the Raft node's loop must run.

    def request_turn(self) -> None:
        """Make the Raft node's loop run soon, because a command is waiting to be proposed."""
        if self._is_reading:
            self._has_queued_command = True
        else:
            self._wake()

    def run_batch(self, handle_requests: Callable[[], None]) -> None:
        """Call ``handle_requests``, and then propose the commands that it has queued."""
        self._is_reading, self._has_queued_command = True, False
        try:
            handle_requests()
        finally:
            self._is_reading = False
        if self._has_queued_command:
            (self._node.run_now or self._wake)()
