"""What only the leader does by itself, from time to time. Each service has ``run_once()``, which looks and at most
proposes commands; what happens is decided when those are applied. So a service may run twice, or at two nodes
that both believe they lead, and no harm is done.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from tq.statemachine.commands import Command

TICK_MS = 50
"""How often the services look. Timers are late by up to this."""
IDLE_TICK_MS = 250
"""The same while nothing happens and no timer is due before."""
RATE_LIMIT_TICK_MS = 5
"""The same of those that tell when the rate of a queue or key lets tasks start, while one holds some up."""


class Propose(Protocol):
    def __call__(self, command: Command, operations: int, size: int, done: Callable[[object, int], None]) -> None: ...


class Service(Protocol):
    def run_once(self) -> None: ...
