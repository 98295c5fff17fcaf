"""Decides whether a worker is live and ready, for ``/health/live``, ``/health/ready`` and the metrics.

Liveness fails only for problems that a restart fixes. A broker outage therefore affects only readiness, because an
orchestrator would otherwise restart every worker and interrupt their tasks.
"""

from collections.abc import Callable

import attrs

from tq.worker.core import WorkerCore, WorkerState
from tq.worker.lifecycle.watchdog import BLOCKED_UNHEALTHY_MS, Watchdog


@attrs.frozen
class WorkerHealth:
    """The health of a running worker. The methods only read its state, so any thread may call them."""

    core: WorkerCore
    watchdog: Watchdog
    is_out_of_memory: Callable[[], bool] = lambda: False

    def find_liveness_problem(self) -> str | None:
        """Return why the worker needs a restart, or None if it does not."""
        for loop in self.watchdog.loops:
            if loop.stalled_ms >= BLOCKED_UNHEALTHY_MS and not loop.is_tolerated:
                return loop.describe_blocking()
        return None

    def find_readiness_problem(self) -> str | None:
        """Return why the worker cannot take new tasks, or None if it can. A worker that is merely busy is ready."""
        core = self.core
        if (loop := self.watchdog.unhealthy_loop) is not None:
            return loop.describe_blocking()
        if core.state is not WorkerState.RUNNING:
            return "the worker is shutting down"
        if self.is_out_of_memory():
            return "the worker has exceeded its memory limit, and restarts when its tasks have finished"
        if not core.is_online:
            return "the worker is not connected to a broker"
        if not core.claimer.can_renew_leases:
            return "the worker's heartbeats cannot reach a broker"
        if core.attempts.count_stuck_slots() >= core.settings.concurrency:
            return "all slots are occupied by handlers that did not stop"
        return None
