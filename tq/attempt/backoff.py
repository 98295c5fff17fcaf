"""Predicts whether a task's deadline can pass before its retry, in which case no worker sees the task die."""

from __future__ import annotations

from typing import NamedTuple

from tq.model.task_options import Retry
from tq.system import Clock


class Backoff(NamedTuple):
    """The backoff that follows if this attempt of a task with a deadline fails."""

    policy: Retry
    attempt: int
    deadline: float
    clock: Clock

    def may_miss_deadline(self, retry_after_ms: int | None) -> bool:
        """Return whether the deadline can pass before the next attempt is due. Only the broker chooses the jitter."""
        wait_ms = self._longest_ms() if retry_after_ms is None else retry_after_ms
        return (self.clock.wall_ms() + wait_ms) / 1000 >= self.deadline

    def _longest_ms(self) -> float:
        policy = self.policy
        try:
            backoff_ms = min(policy.cap_ms, policy.base_ms * (policy.factor_milli / 1000) ** (self.attempt - 1))
        except OverflowError:
            backoff_ms = policy.cap_ms if policy.base_ms else 0
        return backoff_ms * (1 + policy.jitter_milli / 1000)
