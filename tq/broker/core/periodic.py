"""The tick intervals and interfaces of the leader's periodic services.

A service's ``run_once`` only inspects the state and proposes commands. The state machine decides what happens when it
applies them. It is therefore harmless if a service runs twice, or on two nodes that both consider themselves the
leader.
"""

from collections.abc import Callable
from typing import Protocol

from tq.statemachine.commands import Command

TICK_MS = 50
"""The interval between two ticks. A timer can fire this much late."""
IDLE_TICK_MS = 250
"""The interval between two ticks while the node is idle and no timer is due sooner."""
RATE_LIMIT_TICK_MS = 5
"""The minimum interval between two checks of the rate limit timers, while a rate limit is blocking tasks."""


class Propose(Protocol):
    """The signature of ``Proposer.propose``."""

    def __call__(self, command: Command, operations: int, size: int, done: Callable[[object, int], None]) -> None:
        """Queue a command for the next Raft log entry.

        ``operations`` is the maximum number of tasks that the command changes, and ``size`` is its approximate size in
        bytes. ``done`` is called with the command's result and the entry's index.
        """


class Service(Protocol):
    """A background job that the leader runs at every tick."""

    def run_once(self) -> None: ...
