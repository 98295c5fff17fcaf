"""Compares the backoff after a failed attempt with the task's deadline, and with its schedule's next run."""

import enum
import math
from typing import NamedTuple

from tq.model.task_options import Retry
from tq.system import Clock


class Decision(enum.Enum):
    """What was determined about an error before it has ended its attempt (``tq/durable/retries.py``)."""

    PROMISED = enum.auto()  # `will_retry` has returned True.
    BEFORE_NEXT_RUN = enum.auto()  # Only tq has asked, and has kept the task's `finally` blocks open.
    AFTER_NEXT_RUN = enum.auto()
    AFTER_DEADLINE = enum.auto()
    FINAL = enum.auto()


class Delays(NamedTuple):
    """The delay before a retry, in milliseconds. Only the broker chooses the jitter."""

    shortest: float
    nominal: float
    longest: float


class Backoff(NamedTuple):
    """The retry policy of a task whose retries have a time limit.

    Attributes:
        deadline, next_run: Unix timestamps, or None.
        granted_checkpoint: The checkpoint with which the attempt started.
    """

    policy: Retry
    deadline: float | None
    next_run: float | None
    granted_checkpoint: bytes | None
    clock: Clock

    def delays(self, attempt: int, retry_after_ms: int | None) -> Delays:
        """Return the delay after this attempt, which is ``retry_after_ms`` if the task has chosen one."""
        if retry_after_ms is not None:
            return Delays(retry_after_ms, retry_after_ms, retry_after_ms)
        policy = self.policy
        try:
            nominal = min(policy.cap_ms, policy.base_ms * (policy.factor_milli / 1000) ** (attempt - 1))
        except OverflowError:
            nominal = policy.cap_ms if policy.base_ms else 0
        spread = nominal * policy.jitter_milli / 1000
        return Delays(nominal - spread, nominal, nominal + spread)

    def ms_until(self, time: float | None) -> float:
        return math.inf if time is None else round(time * 1000) - self.clock.wall_ms()
